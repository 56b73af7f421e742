"""`files:` beyond the limits of 0.10.0, whose contents are in a body and not in memory."""

import os
import shutil
import time
import tracemalloc
from io import BytesIO
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET

from nefia.base.errors import Conflict, InvalidConfiguration, Permission, TooLarge
from nefia.config.files import body, reading, scans, writing
from nefia.config.files.contents import PIECE_BYTES, OnDisk
from nefia.config.files.data import DataRules, data_in
from nefia.config.files.sets import MAX_BYTES, Entry, FileSet, contents_of
from nefia.config.push import content_store, history
from nefia.config.push.bundle import Bundle, digest_of, pack, repack
from nefia.config.push.changes import describe, private_differences
from nefia.config.push.content_store import ContentStore
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan
from nefia.config.push.store import Kept
from nefia.storage.backup import archive
from tests.config.pushed_files import Pair, configure
from tests.config.pushed_files import open_directory as open_directory
from tests.config.pushed_files import small_limits as small_limits

pytestmark = pytest.mark.usefixtures("small_limits")


@pytest.fixture
def pair(tmp_path):
    made = Pair(tmp_path)
    made.sender = configure(made.source.parent, files=[made.source])
    (made.source / "lib.js").write_text("a library\n" * 20)
    return made


def sent(pair):
    """Pack the source's files, and return the plan of the target, which has got the body."""
    data = pack(pair.sender, b"salt", keeps_body=True)
    shutil.copytree(pair.source.parent / ".push", pair.target.parent / ".push", dirs_exist_ok=True)
    return PushPlan.of(pair.config, Bundle.decode(data))


def contents_in(app):
    return [*(app.parent / ".push/contents").iterdir()]


def files_in(directory):
    found = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in found}


def test_only_files_beyond_the_old_limits_get_the_new_format(pair, monkeypatch):
    assert pack(pair.sender, b"")[0] == 3
    (pair.source / "lib.js").unlink()
    assert pack(pair.sender, b"")[0] == 2
    monkeypatch.setattr(body, "SMALL_ENTRIES", 1)
    assert pack(pair.sender, b"")[0] == 3


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(8))
def test_any_tree_arrives_whole(pair, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(writing, "MAX_SYNCED_SINGLY", random.choice([0, 100]))
    for _ in range(2):
        for name in random.sample(["a", "b", "c/d", "c/e", "f/g/h", "f/i"], 4):
            (pair.source / name).parent.mkdir(parents=True, exist_ok=True)
            size = random.choice([0, 0, 7, 7, 200, PIECE_BYTES, PIECE_BYTES + 1])
            (pair.source / name).write_bytes(Random(random.randrange(2)).randbytes(size))
        plan = sent(pair)
        writing.install(pair.config, plan.file_sets)
        assert files_in(pair.target) == files_in(pair.source)
        assert describe(PushPlan.present(pair.config, plan), plan) == []


def test_many_entries_are_synced_before_and_after_their_renaming(pair, monkeypatch):
    seen = []
    monkeypatch.setattr(writing, "MAX_SYNCED_SINGLY", 1)
    monkeypatch.setattr(writing, "syncfs", lambda _: seen.append((pair.target / "lib.js").exists()))
    writing.install(pair.config, sent(pair).file_sets)
    assert seen == [False, True]


@pytest.mark.release
def test_no_step_holds_the_contents(pair):
    (pair.source / "model").write_bytes(os.urandom(24 * PIECE_BYTES))
    tracemalloc.start()
    try:
        plan = sent(pair)
        writing.install(pair.config, plan.file_sets)
        describe(PushPlan.present(pair.config, plan), plan)
        read = archive.pack(backup_of(pair), 0)
        while read(65536):
            pass
        assert tracemalloc.get_traced_memory()[1] < 20 * PIECE_BYTES
    finally:
        tracemalloc.stop()


def backup_of(pair):
    manifest = archive.Manifest(
        config="/a.yaml", data_dir="", node_id="n", bind_addr="", advertise_addr="", tls_files=None
    )
    files = {"/a.yaml": archive.ArchivedFile(b"", 0o600)}
    return archive.Backup(manifest, b"state", files, reading.collect(pair.sender))


def test_a_backup_has_the_contents(pair):
    packed = archive.pack(backup_of(pair), 0)(archive.MAX_BYTES)
    restored = contents_of(archive.unpack(BytesIO(packed), "it").file_sets)
    assert restored[f"{pair.source}/lib.js"] == b"a library\n" * 20


def test_a_changed_body_installs_nothing(pair):
    plan = sent(pair)
    before = pair.listing()
    [stored] = (it for it in contents_in(pair.target) if b"library" in it.read_bytes())
    stored.write_bytes(stored.read_bytes().replace(b"library", b"exploit"))
    with pytest.raises(Conflict, match=stored.name):
        writing.install(pair.config, plan.file_sets)
    assert pair.listing() == before

    store = ContentStore(pair.config.path)
    whole = body.Body(plan.file_sets)
    store.scrub(whole)
    assert not store.has(whole.name)
    assert [it.read_bytes() for it in contents_in(pair.target)] == [b"new"]


def test_a_version_adds_only_the_contents_that_are_new(pair):
    sent(pair)
    before = {each: each.stat().st_ino for each in contents_in(pair.source)}
    (pair.source / "copy.js").write_bytes((pair.source / "lib.js").read_bytes())
    (pair.source / "main.cfg").write_text("newer")
    sent(pair)
    after = {each: each.stat().st_ino for each in contents_in(pair.source)}
    assert [each.read_text() for each, _ in after.items() - before.items()] == ["newer"]


def test_a_content_with_another_digest_is_not_stored(pair):
    coming = body.Body(reading.collect(pair.sender))
    intake = ContentStore(pair.config.path).begin(coming)
    with pytest.raises(Permission, match="signed"):
        intake.write(bytes(coming.size))
    intake.discard()
    assert contents_in(pair.target) == []


def test_a_sweep_spares_a_body_that_is_still_arriving(pair):
    sent(pair)
    (pair.source / "main.cfg").write_text("arriving")
    arriving = body.Body(reading.collect(pair.sender))
    store = ContentStore(pair.sender.path)
    intake = store.begin(arriving)
    for number in range(2):
        (pair.source / "lib.js").write_text(f"draft {number}" * 100)
        (pair.source / "main.cfg").write_text("draft")
        sent(pair)
        store.sweep()
    intake.write(b"arriving")
    intake.finish()
    intake.discard()
    assert store.has(arriving.name)


def test_a_corrupt_index_costs_no_content(pair):
    data = pack(pair.sender, b"", keeps_body=True)
    History(pair.sender.path, "cluster").add(Kept("cluster", 1, digest_of(data), 0), data)
    [index] = (pair.source.parent / ".push").glob("*.index")
    index.write_bytes(b"corrupt")
    before = set(contents_in(pair.source))
    for number in range(3):
        (pair.source / "lib.js").write_text(f"draft {number}" * 100)
        sent(pair)
    assert before < set(contents_in(pair.source))


def test_a_body_that_0_11_0_has_stored_is_installed_and_goes_with_its_bundle(pair):
    data = pack(pair.sender, b"salt")
    kept = History(pair.config.path, "cluster")
    kept.add(version := Kept("cluster", 1, digest_of(data), 0), data)
    stored = body.Body(reading.collect(pair.sender))
    whole = pair.target.parent / f".push/{stored.name.hex()}.body"
    whole.write_bytes(b"".join(stored.pieces()))

    assert kept.store.contents.has(stored.name)
    writing.install(pair.config, PushPlan.of(pair.config, Bundle.decode(data)).file_sets)
    assert files_in(pair.target) == files_in(pair.source)

    os.utime(whole, (0, 0))
    (pair.source / "main.cfg").write_text("newer")
    sent(pair)
    kept.store.tidy()
    assert whole.exists()
    kept.store.forget(version.version)
    kept.store.tidy()
    assert not whole.exists()


@given(st.lists(st.binary(max_size=5), max_size=6, unique=True), st.data())
def test_any_stretches_of_a_body_can_be_read(contents, data):
    entries = {f"/{n}": Entry("file", it, 0o644, "root", "root") for n, it in enumerate(contents)}
    whole = b"".join(contents)
    places = st.integers(0, len(whole) + 2)
    stretches = data.draw(st.lists(st.tuples(places, places).map(sorted), max_size=3))
    found = body.Body([FileSet("app", (), entries)]).read(stretches)
    assert found == b"".join(whole[start:end] for start, end in stretches)


def test_the_preview_shows_a_change_and_hides_a_key(pair):
    pair.source.parent.parent.chmod(0o755)
    (pair.source / "key").write_text("PRIVATE KEY" + "1" * 200)
    old = sent(pair)
    (pair.source / "lib.js").write_text("a library\n" * 20 + "a fix\n")
    (pair.source / "key").write_text("PRIVATE KEY" + "2" * 200)
    assert "  + a fix" in describe(old, sent(pair), reveal=True)
    assert "222" not in "".join(describe(old, sent(pair)))


def test_a_database_and_a_nodes_key_are_found_on_the_disk_too(pair):
    (pair.source / "state").write_bytes(b"SQLite format 3\0" + bytes(200))
    sets = [each.moved(pair.source.parent, pair.target.parent) for each in pair.sets()]
    assert [each.path for each in data_in(sets, DataRules.of([]))] == [f"{pair.target}/state"]

    key = b"-----BEGIN PRIVATE KEY-----\nsecret"
    (pair.source.parent / "operator-key.pem").write_bytes(key)
    (pair.source / "state").write_bytes(bytes(PIECE_BYTES - 15) + key)
    with pytest.raises(InvalidConfiguration, match="state holds the key"):
        pair.sets()


def test_only_a_changed_file_is_read_again(pair, monkeypatch):
    monkeypatch.setattr(scans, "SETTLED_SECONDS", 0)
    name = f"{pair.source}/lib.js"
    first = contents_of(reading.collect(pair.sender))[name]
    assert contents_of(reading.collect(pair.sender))[name] is first
    time.sleep(0.02)  # The kernel's clock ticks at least every 10 ms.
    (pair.source / "lib.js").write_text("b library\n" * 20)
    assert contents_of(reading.collect(pair.sender))[name] == b"b library\n" * 20


def test_a_description_is_equal_to_its_bytes_wherever_they_are():
    assert OnDisk.of([b"ab", b"c"], "/one") == OnDisk.of([b"abc"], "/two") == b"abc"
    assert OnDisk.of([b"abc"]) != b"abd"


def test_a_larger_application_is_sent_to_compose(pair):
    with (pair.source / "model").open("wb") as file:
        file.truncate(MAX_BYTES)
    with pytest.raises(TooLarge) as refusal:
        pair.sets()
    assert "kind: compose" in refusal.value.hint


def test_a_body_does_not_fill_the_disk(pair, monkeypatch):
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(free=content_store.MIN_FREE_BYTES)
    )
    with pytest.raises(Permission, match=r"\.push has"):
        pack(pair.sender, b"", keeps_body=True)


def test_the_kept_bodies_are_bounded(pair, monkeypatch):
    monkeypatch.setattr(history, "KEPT_BYTES", 3500)
    kept = History(pair.sender.path, "cluster")
    for number in range(1, 7):
        (pair.source / "lib.js").write_text(str(number) * 1000)
        data = pack(pair.sender, b"", keeps_body=True)
        kept.add(Kept("cluster", number, digest_of(data), 0), data)
        kept.store.install(kept.find(str(number)).version, {})
        kept.prune(needed={1})
    assert [*kept.by_name()] == ["1", "5", "6"]
    assert len(contents_in(pair.source)) == 4  # main.cfg is in all of them.

    rollback = Bundle.decode(repack(kept.bundle(kept.find("1")), b"other salt", UNSET))
    assert ContentStore(pair.sender.path).has(rollback.body().name)

    for number in range(5):  # Dry runs.
        (pair.source / "lib.js").write_text(f"draft {number}" * 100)
        pack(pair.sender, b"", keeps_body=True)
    assert len(contents_in(pair.source)) == 6


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("content", "is_secret"),
    [
        (b"\0RSA PRIVATE KEY\0EC PRIVATE KEY\0", False),
        (b'START = "-----BEGIN OPENSSH PRIVATE KEY-----"\nEND = ""', False),
        (b"-----BEGIN PRIVATE KEY-----\n" + b"MIIEvg" * 10, True),
        (b'{"private_key": "-----BEGIN PRIVATE KEY-----\\n' + b"MIIEvg" * 10, True),
    ],
    ids=["OpenSSL", "a parser", "a key", "a key in JSON"],
)
def test_a_library_that_only_mentions_keys_is_not_named_on_the_way_back(
    open_directory, content, is_secret
):
    pair = Pair(open_directory)
    pair.sender = configure(pair.source.parent, files=[pair.source])
    (pair.source / "library").write_bytes(bytes(PIECE_BYTES - 30) + content)
    old = sent(pair)
    (pair.source / "library").write_bytes(bytes(200))
    assert private_differences(old, sent(pair)) == ([f"{pair.target}/library"] if is_secret else [])

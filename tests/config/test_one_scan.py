"""The steps of a push share one reading of `files:`, and none of them misses a change."""

import errno
import os
import shutil
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nefia.base import linux
from nefia.base.errors import Permission, TooLarge
from nefia.config.files import reading, scans, stamps, trees
from nefia.config.files.data import data_in_files
from nefia.config.files.databases import SQLITE_HEADER
from nefia.config.files.places import STAGED, hidden
from nefia.config.files.sets import SMALL_BYTES, FileSet
from nefia.config.files.trees import Reader
from nefia.config.schema.services import CommandConfig
from tests.config.pushed_files import as_root, configure
from tests.config.pushed_files import open_directory as open_directory


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setattr(stamps, "KEPT_SECONDS", 10**10)
    monkeypatch.setattr(stamps, "BRIEF_SECONDS", 10**10)
    (tmp_path / "app/lib").mkdir(parents=True)
    (tmp_path / "app/lib/a.js").write_text("old")
    time.sleep(scans.SMALL_SETTLED_SECONDS)
    return tmp_path / "app"


def tree_of(app):
    return Reader().tree(str(app), app)


def test_only_a_changed_file_is_opened_again(app, monkeypatch):
    def noted(reader, parent, real):
        opened.append(real)
        return read(reader, parent, real)

    opened = []
    read = Reader._file
    monkeypatch.setattr(Reader, "_file", noted)
    first = tree_of(app)
    assert tree_of(app) == first
    (app / "b.js").write_text("new")
    assert tree_of(app).keys() - first.keys() == {f"{app}/b.js"}
    assert opened == [f"{app}/lib/a.js", f"{app}/b.js"]


def test_one_step_looks_at_a_tree_once(app, monkeypatch):
    looks = Mock(wraps=scans.Scan)
    monkeypatch.setattr(scans, "Scan", looks)
    service = CommandConfig(name="app", run=("true",), files=(str(app),))
    with scans.one_look():
        tree_of(app)
        data_in_files([service])
        reading.digests([str(app)], [service])
    assert looks.call_count == 1
    tree_of(app)
    assert looks.call_count == 2


def overwrite_with_the_same_size_and_mtime(file):
    before = file.stat()
    file.write_text("new")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    "change",
    [overwrite_with_the_same_size_and_mtime, lambda file: file.chmod(0o600), os.unlink],
)
def test_each_change_shows(app, change, waits):
    before = tree_of(app)
    change(app / "lib/a.js")
    time.sleep(scans.SMALL_SETTLED_SECONDS if waits else 0)
    assert tree_of(app) != before


def test_a_remembered_tree_counts_towards_the_limits(app, monkeypatch):
    monkeypatch.setattr(trees, "MAX_ENTRIES", 5)
    tree_of(app)
    reader = Reader()
    reader.tree(str(app), app)
    with pytest.raises(TooLarge):
        reader.tree(str(app), app)


def test_an_idle_daemon_frees_the_trees(app, monkeypatch):
    # The process's own briefs have what other tests have left, by their clocks and threads.
    monkeypatch.setattr(stamps, "_briefs", [])
    monkeypatch.setattr(trees, "_small_contents", contents := stamps.Brief(most=100))
    tree_of(app)
    assert str(app / "lib/a.js") in contents._results
    monkeypatch.setattr(stamps, "BRIEF_SECONDS", 0)
    stamps.remembered([str(app)], tuple)
    assert str(app / "lib/a.js") not in contents._results


@pytest.mark.parametrize(
    ("age", "fraction_ns", "size", "is_trusted"),
    [
        (1, 5, 10, True),
        (0, 5, 10, False),
        (1, 0, 10, False),
        (1, 5, 10**6, False),
        (2, 0, 10**6, True),
    ],
)
def test_a_young_stamp_counts_only_if_it_is_precise(age, fraction_ns, size, is_trusted):
    ctime_ns = 100 * 10**9 + fraction_ns
    found = SimpleNamespace(st_dev=1, st_ino=2, st_ctime=100, st_ctime_ns=ctime_ns, st_size=size)
    assert (scans.stamp_of(found, now=100 + age) is not None) == is_trusted


def test_the_next_process_opens_only_what_has_changed(app, tmp_path, monkeypatch):
    monkeypatch.setattr(trees, "SMALL_ENTRIES", 0)
    (app / "b.js").write_text("old")
    time.sleep(scans.SMALL_SETTLED_SECONDS)
    tree_of(app)
    trees.known.save(tmp_path / "known")

    monkeypatch.setattr(trees, "known", trees.Known())
    trees.known.load(tmp_path / "known")
    monkeypatch.setattr(trees, "recognized", reads := Mock(wraps=trees.recognized))
    overwrite_with_the_same_size_and_mtime(app / "b.js")
    assert tree_of(app)[f"{app}/b.js"].content == b"new"
    assert reads.call_count == 1


def test_a_directory_that_cannot_be_listed_is_not_taken_for_empty(app, monkeypatch):
    listings = [["lib"], OSError(errno.EIO, "Input/output error")]
    monkeypatch.setattr(os, "listdir", Mock(side_effect=listings))
    with pytest.raises(Permission, match="lib cannot be read"):
        tree_of(app)


def test_directories_that_are_exchanged_after_the_scan_leave_no_wrong_description(app):
    def exchange():
        for old, new in (("lib", "spare"), ("other", "lib"), ("spare", "other")):
            (app / old).rename(app / new)

    (app / "other").mkdir()
    (app / "other/a.js").write_text("new")
    time.sleep(scans.SMALL_SETTLED_SECONDS)
    with scans.one_look():
        scans.scan(str(app))
        exchange()
        tree_of(app)
    exchange()
    assert tree_of(app)[f"{app}/lib/a.js"].content == b"old"


def test_a_link_in_one_set_may_be_a_file_in_another(app):
    (app / "link").symlink_to("lib/a.js")
    sets = [FileSet("whole", (str(app),), {}), FileSet("one", (f"{app}/link",), {})]
    found = reading.current(configure(app.with_name("etc")), sets)
    assert [each.entries[f"{app}/link"].kind for each in found] == ["link", "file"]


def test_a_large_directory_of_data_hides_no_later_data(app, monkeypatch):
    monkeypatch.setattr(scans, "MAX_ENTRIES", 2)
    (app / "z.db").write_bytes(SQLITE_HEADER.ljust(512))
    declared = (f"{app}/lib",)
    service = CommandConfig(
        name="app", run=("true",), files=(str(app),), accept_local_data=declared
    )
    assert {each.path for each in data_in_files([service])} == {f"{app}/lib", f"{app}/z.db"}


@pytest.fixture
def watched(app, monkeypatch):
    monkeypatch.setattr(scans, "SMALL_ENTRIES", 1)
    monkeypatch.setattr(scans, "WATCHED_SECONDS", 10**10)
    monkeypatch.setattr(scans, "_large_trees", {})
    tree_of(app)
    return tree_of(app)


def test_a_large_tree_is_not_scanned_again_for_hidden_names_or_bytecode(app, watched):
    before = scans.scan(str(app))
    (app / "lib/__pycache__").mkdir()
    (app / "lib" / hidden(app / "lib/a.js", STAGED)).touch()
    assert scans.scan(str(app)) is before


def replace_the_directory_above(file):
    root = file.parents[2]
    root.rename(root.with_name(f"{root.name}-old"))
    file.parent.mkdir(parents=True)


@pytest.mark.parametrize(
    "change",
    [
        overwrite_with_the_same_size_and_mtime,
        os.unlink,
        lambda file: file.chmod(0o600),
        lambda file: file.parents[1].chmod(0o700),
        lambda file: file.with_name("b.js").symlink_to("a.js"),
        lambda file: file.parent.rename(file.parents[2] / "outside"),
        lambda file: shutil.rmtree(file.parents[1]),
        replace_the_directory_above,
    ],
)
def test_each_change_of_a_watched_tree_shows_at_once(app, watched, change):
    change(app / "lib/a.js")
    assert tree_of(app) != watched


def test_a_change_that_inotify_misses_shows_later(app, tmp_path, watched, monkeypatch):
    monkeypatch.setattr(scans, "WATCHED_SECONDS", 0)
    os.link(app / "lib/a.js", tmp_path / "elsewhere")
    (app / "new").touch()
    before = tree_of(app)
    (tmp_path / "elsewhere").write_text("new")
    assert tree_of(app) != before


def test_a_tree_that_cannot_be_watched_is_scanned_each_time(app, watched, monkeypatch):
    monkeypatch.setattr(linux, "inotify_add_watch", Mock(side_effect=OSError(errno.ENOSPC, "")))
    (app / "new").mkdir()
    before = tree_of(app)
    (app / "new/b.js").touch()
    assert tree_of(app) != before


def test_a_renamed_account_shows(app, monkeypatch):
    tree_of(app)
    monkeypatch.setattr(trees, "user_name", lambda _: "renamed")
    assert {entry.user for entry in tree_of(app).values()} == {"renamed"}


@as_root
def test_the_digest_of_a_large_tree_is_that_of_0_11_0(open_directory):
    """Members compare it during an upgrade, and a daemon has stored it."""
    app = open_directory / "app"
    app.mkdir(0o755)
    for name, size in (("a", 5), ("b", SMALL_BYTES - 5), ("c", 1), ("d", 0)):
        (app / name).write_bytes(bytes(size))
        (app / name).chmod(0o644)
    (app / "link").symlink_to("a")
    assert reading.digests([str(app)], ())[f"{app}/"].hex()[:16] == "8acc72084cbecb6f"

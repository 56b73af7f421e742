"""A copy of `files:` is never readable by more users than its source. The kernel is the judge."""

import os
import pwd
import shutil
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from nefia.base.errors import NefiaError
from nefia.config.files import writing
from nefia.config.files.reading import collect, digests
from nefia.config.files.writing import install
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from nefia.config.service_files import File
from tests.config.pushed_files import Pair, as_root, configure

pytestmark = pytest.mark.slow

ACCOUNTS = ("root", "daemon", "bin")
"""Each has a group of the same name."""


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Unlike `tmp_path`, its directories are open to all."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        made = Pair(Path(name))
        for path in (Path(name), *Path(name).rglob("*")):
            path.chmod(0o755 if path.is_dir() else 0o644)
        yield made


def mode_of(path: Path) -> int:
    return path.stat().st_mode & 0o777


def readers(path: Path) -> set[tuple[int, ...]]:
    """Try the two accounts, and a stranger in each combination of their groups."""
    one, other = (pwd.getpwnam(name)[2:4] for name in ACCOUNTS[1:])
    strangers = [(4711, *gids) for gids in ([4711], one[1:], other[1:], (one[1], other[1]))]
    found, groups = set(), os.getgroups()
    for uid, *gids in (one, other, *strangers):
        try:
            os.setgroups(gids)
            os.setegid(gids[0])
            os.seteuid(uid)
            path.read_bytes()
            found.add((uid, *gids))
        except PermissionError:
            pass
        finally:
            os.seteuid(0)
            os.setegid(0)
            os.setgroups(groups)
    return found


def test_a_key_from_a_closed_directory_is_closed_in_an_open_one(pair: Pair) -> None:
    pair.source.chmod(0o700)
    source, target = (
        configure(each.parent, files=[each / "main.cfg"]) for each in (pair.source, pair.target)
    )
    bundle = Bundle.decode(pack(source, b""))
    for config in (source, target):
        install(config, PushPlan.of(config, bundle).file_sets)
        assert not describe(PushPlan.present(config), PushPlan.of(config, bundle))
    modes = map(mode_of, (pair.source / "main.cfg", pair.target / "main.cfg", pair.target))
    assert [*modes] == [0o644, 0o600, 0o755]

    def has_drift() -> bool:
        return (
            len(
                {it for of in (source, target) for it in digests(of.services[0].files, ()).values()}
            )
            > 1
        )

    assert not has_drift()
    (pair.target / "main.cfg").chmod(0o644)
    assert has_drift()


@pytest.mark.parametrize("has_targets", [True, False])
def test_only_the_link_into_a_closed_directory_is_closed(pair: Pair, has_targets: bool) -> None:
    """Version 0.3 recorded no targets, so any path of its sets may have been that link."""
    key, public, private = (pair.source / name for name in ("key", "main.cfg", "private"))
    private.mkdir(mode=0o700)
    key.symlink_to(shutil.copy(public, private))
    config = configure(pair.source.parent, files=[key, public])
    [saved] = collect(config)
    if not has_targets:
        directories = {path: it for path, it in saved.parents.items() if it.kind == "directory"}
        saved = replace(saved, parents=directories)
    shutil.rmtree(pair.source)
    install(config, [saved])
    assert (mode_of(key), mode_of(public)) == (0o600, 0o644 if has_targets else 0o600)


@as_root
@pytest.mark.parametrize(("mode", "user", "group"), [(0o700, "bin", "bin"), (0o710, "root", "bin")])
def test_whom_the_directory_admits_can_read_the_copy(pair: Pair, mode, user, group) -> None:
    shutil.chown(pair.source, user, group)
    pair.source.chmod(mode)
    install(pair.config, pair.sets("main.cfg"))
    assert readers(pair.target / "main.cfg") == readers(pair.source / "main.cfg") != set()


@as_root
def test_no_copy_has_more_readers_than_its_source(pair: Pair) -> None:
    names = ("a", "a/b", "a/b/c", "a/b/c/key")
    (pair.source / "a/b/c").mkdir(parents=True)
    (pair.source / names[-1]).write_text("secret")
    (pair.source / "link").symlink_to("a/b/c")

    def shuffle(path: Path) -> None:
        shutil.chown(path, random.choice(ACCOUNTS), random.choice(ACCOUNTS))
        mode = random.choice((0o755, 0o755, 0o755, 0o750, 0o750, 0o711, 0o710, 0o705, 0o700))
        path.chmod(mode if path.is_dir() else mode & 0o666)

    for seed in range(80):
        random = Random(seed)
        shutil.rmtree(pair.target)
        pair.target.mkdir()
        pair.target.chmod(0o755)
        for name in names:
            shuffle(pair.source / name)
        existing = names[: random.randrange(4)]
        for name in existing:
            (pair.target / name).mkdir()
            shuffle(pair.target / name)
        sets = pair.sets(*random.sample([*names[1:], "link", "link/key"], random.randint(1, 2)))
        install(pair.config, sets)
        copies, allowed = [*pair.target.rglob("key")], readers(pair.source / names[-1])
        assert copies, seed
        for copy in copies:
            assert readers(copy) <= allowed, seed
            assert existing or copy.parent.name == "link" or readers(copy) == allowed, seed
        assert not install(pair.config, sets), seed


@as_root
def test_no_copy_of_a_file_that_a_key_names_has_more_readers_than_its_source(pair: Pair) -> None:
    """Such a file, like a `token_file`, is copied without its owner and its directories."""
    key = pair.source / "a/b/key"
    key.parent.mkdir(parents=True)
    key.write_text("secret")
    for seed in range(200):
        random = Random(seed)
        for path in (key, key.parent, key.parent.parent):
            shutil.chown(path, group=random.choice(ACCOUNTS))
            mode = random.choice((0o755, 0o755, 0o750, 0o711, 0o705, 0o705, 0o701, 0o700))
            path.chmod(mode if path.is_dir() else mode & 0o666)
        File.read(key).write(pair.target / "key")
        assert readers(pair.target / "key") <= readers(key), seed


@as_root
@pytest.mark.parametrize("closed", ["main.cfg", "."])
def test_only_the_group_that_was_shut_out_cannot_read_the_copy(pair: Pair, closed: str) -> None:
    key = pair.source / "main.cfg"
    everybody = readers(key)
    shutil.chown(pair.source / closed, group="bin")
    (pair.source / closed).chmod(0o705)
    File.read(key).write(pair.target / "key")
    assert set() < readers(pair.target / "key") == readers(key) < everybody


@as_root
def test_a_directory_is_closed_before_a_key_is_staged_in_it(pair: Pair, monkeypatch) -> None:
    for directory, mode in ((pair.source / "keys", 0o700), (pair.target / "keys", 0o755)):
        directory.mkdir()
        directory.chmod(mode)
    shutil.copy(pair.source / "main.cfg", pair.source / "keys")
    stage, seen = writing._stage, []

    def stage_and_fail(change, **how) -> None:
        stage(change, **how)
        seen.extend(map(readers, directory.iterdir()))
        if seen:
            raise OSError("the disk is full")

    monkeypatch.setattr(writing, "_stage", stage_and_fail)
    with pytest.raises(NefiaError):
        install(pair.config, pair.sets("keys"))
    assert seen == [set()]
    assert (mode_of(directory), [*directory.iterdir()]) == (0o755, [])


def admit_only_daemon(path: Path, kind: str = "access") -> None:
    """Do what `setfacl --set u::rwx,u:daemon:rx,g::-,m::rx,o::-` does."""
    named = (0x02, 5, pwd.getpwnam("daemon").pw_uid)
    set_acl(path, [(0x01, 7, -1), named, (0x04, 0, -1), (0x10, 5, -1), (0x20, 0, -1)], kind)


def set_acl(path: Path, entries, kind: str = "access") -> None:
    packed = b"".join(struct.pack("<HHi", *each) for each in sorted(entries))
    os.setxattr(path, f"system.posix_acl_{kind}", struct.pack("<I", 2) + packed)


@as_root
@pytest.mark.parametrize("closed", ["keys/main.cfg", "keys", "."])
def test_the_mask_of_an_acl_is_not_given_to_the_group(pair: Pair, closed: str) -> None:
    (pair.source / "keys").mkdir()
    key = Path(shutil.copy(pair.source / "main.cfg", pair.source / "keys"))
    key.parent.chmod(0o755)
    shutil.chown(pair.source / closed, group="bin")
    admit_only_daemon(pair.source / closed)
    source, target = (
        configure(each.parent, files=[each / "keys"]) for each in (pair.source, pair.target)
    )
    assert install(target, pair.sets("keys"))
    assert readers(pair.target / "keys/main.cfg") == set() != readers(key)
    assert not File.read(key).mode & 0o077
    assert not install(target, pair.sets("keys"))
    assert not install(source, collect(source)), "the source keeps its ACL"
    assert (
        len({it for of in (source, target) for it in digests(of.services[0].files, ()).values()})
        == 1
    )


@as_root
def test_a_copy_inherits_a_default_acl_and_is_installed_once(pair: Pair) -> None:
    key = pair.source / "main.cfg"
    shutil.chown(key, group="bin")
    key.chmod(0o640)
    admit_only_daemon(pair.target, "default")
    assert install(pair.config, pair.sets("main.cfg"))
    assert readers(pair.target / "main.cfg") == readers(key) | {pwd.getpwnam("daemon")[2:4]}
    assert not install(pair.config, pair.sets("main.cfg"))


@as_root
@pytest.mark.parametrize("closed", ["main.cfg", "."])
@pytest.mark.parametrize("tag", [0x02, 0x08], ids=["user", "group"])
def test_whom_an_acl_shuts_out_cannot_read_the_copy(pair: Pair, closed: str, tag: int) -> None:
    everybody = readers(key := pair.source / "main.cfg")
    daemon = pwd.getpwnam("daemon")
    denied = (tag, 0, daemon.pw_uid if tag == 0x02 else daemon.pw_gid)
    set_acl(pair.source / closed, [(0x01, 7, -1), denied, *((it, 5, -1) for it in (4, 16, 32))])
    assert install(pair.config, pair.sets("main.cfg"))
    assert readers(pair.target / "main.cfg") <= readers(key) < everybody
    assert not File.read(key).mode & 0o007


@as_root
def test_a_copy_has_its_group_before_the_group_may_read(tmp_path: Path, monkeypatch) -> None:
    gids = []
    fchmod = os.fchmod

    def note_group(descriptor: int, mode: int) -> None:
        gids.append(os.fstat(descriptor).st_gid)
        fchmod(descriptor, mode)

    monkeypatch.setattr(os, "fchmod", note_group)
    File(b"secret", 0o640, "daemon").write(tmp_path / "key")
    assert gids == [pwd.getpwnam("daemon").pw_gid]
    assert mode_of(tmp_path / "key") == 0o640

"""The tokens and the digests of real directories."""

import os
import shutil
import socket
import subprocess
import sys

import pytest

from nefia.config.data_places import Place, token_file
from nefia.services.data import directories

TOKEN = "0123456789abcdef" * 2


@pytest.fixture(autouse=True)
def _no_sync(monkeypatch):
    monkeypatch.setattr("nefia.base.linux.syncfs", lambda descriptor: None)


@pytest.fixture
def shop(tmp_path):
    top = tmp_path / "shop"
    (top / "media").mkdir(parents=True)
    (top / "db").write_text("rows")
    (top / "media" / os.fsdecode(b"caf\xe9\n.jpg")).write_text("picture")
    (top / "current").symlink_to("media")
    os.mkfifo(top / "pipe")
    return top


def copy_of(top):
    copy = top.with_name("copy")
    subprocess.run(["cp", "-a", top, copy], check=True)
    return copy


@pytest.mark.parametrize("is_shared", [False, True])
def test_only_the_marked_directory_has_the_token(shop, is_shared):
    place = Place(str(shop), is_shared)
    before = directories.digest(place.path)
    assert not directories.has_mark(place, TOKEN)
    directories.mark(place, TOKEN)
    assert directories.has_mark(place, TOKEN)
    assert not directories.has_mark(place, TOKEN[::-1])
    assert directories.digest(place.path) == before
    shutil.rmtree(shop)
    assert not directories.has_mark(place, TOKEN)
    shop.mkdir()
    assert not directories.has_mark(place, TOKEN)


def test_an_empty_directory_stays_empty_for_initdb(tmp_path):
    directories.mark(Place(str(tmp_path), is_shared=False), TOKEN)
    assert os.listdir(tmp_path) == []


def test_a_link_in_a_share_is_not_followed(shop, tmp_path):
    (shop / token_file(TOKEN)).symlink_to(tmp_path / "other")
    with pytest.raises(FileExistsError):
        directories.mark(Place(str(shop), is_shared=True), TOKEN)
    assert not (tmp_path / "other").exists()


def test_a_new_token_replaces_the_old_one_only_when_asked(shop):
    place = Place(str(shop), is_shared=False)
    refused = "a" * 32
    accepted = "b" * 32
    for token in (TOKEN, refused, accepted):
        directories.mark(place, token)
    directories.unmark(place, refused)
    assert directories.has_mark(place, TOKEN)
    assert not directories.has_mark(place, refused)
    directories.remove_older_attributes(place.path, accepted)
    assert not directories.has_mark(place, TOKEN)
    assert directories.has_mark(place, accepted)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("is_shared", [False, True])
def test_only_a_link_of_root_may_lead_to_the_directory(shop, is_shared):
    place = Place(str(shop / "current"), is_shared)
    os.lchown(place.path, 65534, 65534)
    with pytest.raises(OSError, match="another user's link"):
        directories.mark(place, TOKEN)
    assert not directories.has_mark(place, TOKEN)
    os.lchown(place.path, 0, 0)
    directories.mark(place, TOKEN)
    assert directories.has_mark(place, TOKEN)


def test_a_copy_has_the_same_digest_without_sockets_and_times(shop, monkeypatch):
    copy = copy_of(shop)
    os.utime(copy / "db", (0, 0))
    monkeypatch.chdir(shop)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("app.sock")
        assert directories.digest(str(copy)) == directories.digest(str(shop))


@pytest.mark.parametrize(
    "change",
    [
        "printf rowz > db",
        "touch db-wal",
        "rm media/*",
        "mv db db2",
        "chmod 600 db",
        "chmod 700 .",
        "ln -sfn db current",
        "mkdir empty",
        pytest.param(
            "chown nobody db", marks=pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
        ),
    ],
)
def test_any_difference_changes_the_digest(shop, change):
    shop.chmod(0o755)
    (shop / "db").chmod(0o644)
    copy = copy_of(shop)
    subprocess.run(["sh", "-c", change], cwd=copy, check=True)
    assert directories.digest(str(copy)) != directories.digest(str(shop))


def test_the_digest_reads_nothing_behind_a_link(shop, tmp_path):
    (tmp_path / "outside").mkdir()
    (shop / "out").symlink_to(tmp_path / "outside")
    before = directories.digest(str(shop))
    (tmp_path / "outside" / "file").touch()
    assert directories.digest(str(shop)) == before


def test_directories_and_tokens_are_no_files(tmp_path):
    assert not directories.has_files(str(tmp_path / "missing"))
    (tmp_path / "media").mkdir()
    directories.mark(Place(str(tmp_path), is_shared=True), TOKEN)
    assert not directories.has_files(str(tmp_path))
    (tmp_path / "media" / "upload").touch()
    assert directories.has_files(str(tmp_path))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.release
def test_a_share_that_refuses_root_is_used_as_its_owner(tmp_path):
    """Without these capabilities, root is to a local directory what it is to most NFS servers."""
    tmp_path.chmod(0o700)
    os.chown(tmp_path, 65534, 65534)
    script = f"""
from nefia.base import linux
from nefia.config.data_places import Place
from nefia.services.data.directories import has_mark, mark
linux.syncfs = lambda descriptor: None
place = Place({str(tmp_path)!r}, is_shared=True)
mark(place, {TOKEN!r})
assert has_mark(place, {TOKEN!r})
"""
    squashed = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
    subprocess.run([*squashed, sys.executable, "-c", script], check=True)
    assert (tmp_path / token_file(TOKEN)).stat().st_uid == 65534


@pytest.mark.parametrize("is_of_0_10_0", [False, True])
@pytest.mark.parametrize("test", ["-mtime +14", "-type f -mmin +60", "-atime +14"])
def test_a_clean_up_by_age_leaves_the_token_of_a_share_alone(shop, test, is_of_0_10_0):
    if not shutil.which("faketime"):
        pytest.skip("needs faketime")
    share = Place(str(shop), is_shared=True)
    token = shop / token_file(TOKEN)
    if is_of_0_10_0:
        token.touch(0o444)
        assert directories.has_mark(share, TOKEN)
        directories.postdate(share, TOKEN)
    else:
        directories.mark(share, TOKEN)
    token.read_bytes()  # As a backup does.

    clean_up = ["find", shop, "-mindepth", "1", *test.split(), "-delete"]
    environment = os.environ | {"NO_FAKE_STAT": "1"}
    subprocess.run(["faketime", "+30 days", *clean_up], env=environment, check=True)

    assert not (shop / "db").exists()
    assert directories.has_mark(share, TOKEN)


def test_so_does_one_of_empty_files(shop):
    share = Place(str(shop), is_shared=True)
    directories.mark(share, TOKEN)
    subprocess.run(["find", shop, "-empty", "-delete"], check=True)
    assert directories.has_mark(share, TOKEN)


def test_the_extent_has_the_files_and_not_the_token(shop):
    directories.mark(Place(str(shop), is_shared=True), TOKEN)
    os.utime(shop / "db", (0, 4_000_000_000))
    assert directories.extent(str(shop)) == directories.Extent(2, 11, 4_000_000_000)

"""nefia.yaml is for root and `admin_group` alone, and other users still find the daemon."""

import grp
import json
import os
import pwd
import stat
from contextlib import contextmanager

import pytest

from nefia.base import places
from nefia.base.errors import Permission
from nefia.client.state_dir import state_dir_for_client
from nefia.config import load
from nefia.config.privacy import keep_private
from tests.config.pushed_files import open_directory as open_directory

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

NOBODY = pwd.getpwnam("nobody")
GROUP = grp.getgrgid(NOBODY.pw_gid).gr_name


def written(directory, mode=0o644, gid=0, **values):
    path = directory / "nefia.yaml"
    path.write_text(json.dumps({"cluster": {"enabled": False}} | values))
    os.chown(path, 0, gid)
    path.chmod(mode)
    return load(path, state_dir=None, environ={}, is_root=True)


@contextmanager
def as_nobody():
    os.seteuid(NOBODY.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)


def found_by_nobody(config):
    with as_nobody():
        return state_dir_for_client(state_dir=None, config=config, environ={}, is_root=False)


@pytest.mark.parametrize(
    ("mode", "gid", "admin_group", "expected"),
    [
        (0o644, 0, "", (0o600, 0)),
        (0o604, 0, "", (0o600, 0)),
        (0o644, 0, GROUP, (0o640, NOBODY.pw_gid)),
        # The group was the admin_group once.
        (0o640, NOBODY.pw_gid, "", (0o600, NOBODY.pw_gid)),
        (0o640, NOBODY.pw_gid, "root", (0o640, 0)),
        # The operator has closed it to the admin_group too.
        (0o600, 0, GROUP, (0o600, 0)),
    ],
)
def test_who_may_read(tmp_path, mode, gid, admin_group, expected):
    config = written(tmp_path, mode, gid, admin_group=admin_group)
    assert keep_private(config) is None
    found = config.path.stat()
    assert (stat.S_IMODE(found.st_mode), found.st_gid) == expected


@pytest.mark.parametrize("is_named", [True, False])
def test_another_user_finds_the_daemon(open_directory, monkeypatch, is_named):
    config = written(open_directory, state_dir="/srv/elsewhere")
    monkeypatch.setattr(places, "SYSTEM_CONFIG", config.path)
    option = str(config.path) if is_named else None
    assert found_by_nobody(option) == config.state_dir

    keep_private(config)
    with as_nobody(), pytest.raises(PermissionError):
        config.path.read_text()
    assert found_by_nobody(option) == config.state_dir

    moved = written(open_directory, 0o600, state_dir="/srv/moved")
    keep_private(moved)
    assert found_by_nobody(option) == moved.state_dir


def test_the_default_daemon_is_not_taken_for_that_of_an_unreadable_file(open_directory):
    config = written(open_directory, 0o600, state_dir="/srv/elsewhere")
    with pytest.raises(Permission):
        found_by_nobody(str(config.path))


def test_the_file_stays_open_if_others_would_lose_their_daemon(tmp_path):
    config = written(tmp_path, services=[{"name": "app", "kind": "hook"}])
    places.state_dir_pointer(config.path).mkdir()
    assert "every user can read" in str(keep_private(config))
    assert config.path.stat().st_mode & stat.S_IROTH

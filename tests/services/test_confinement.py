"""A real guard gives a command its groups and its umask, and confines it to its declared data."""

import grp
import os
import pwd
import shutil
import tempfile
from pathlib import Path

import pytest

from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.guard import sandbox
from nefia.linux import landlock
from nefia.services.guard_client.client import open_guard
from nefia.services.kinds import kind_of
from tests.config.pushed_files import as_root
from tests.services.real_guard import CLOCK, TENURE, begin

pytestmark = pytest.mark.slow

needs_landlock = pytest.mark.skipif(bool(landlock.why_unavailable()), reason="needs Landlock")
WRITES = {
    "create": "echo new >new",
    "append": "echo more >>old",
    "truncate": "perl -e 'truncate(q(old), 0) or exit 1'",
    "remove": "rm old",
    "directory": "mkdir made",
    "link": "ln -s old link",
    "move": "ln old inner/old",
}


@pytest.fixture
def lasting():
    """A directory outside those that every command can write."""
    path = Path(tempfile.mkdtemp(dir="/var/lib" if os.geteuid() == 0 else Path.home()))
    yield path
    shutil.rmtree(path)


async def outputs(tmp_path, *configs):
    """Run each command until it ends, and return the error that quotes its last line."""
    said = []
    async with open_guard(configs, tmp_path, CLOCK) as guard:
        await begin(guard)
        for config in configs:
            service = guard.service(config)
            await service.start(TENURE)
            said.append((await service.failed()).message.partition("exit code 9: ")[2])
    return said


def saying(script, name="app", **keys):
    return CommandConfig(name=name, run=("sh", "-c", f'echo "<$( {script} )>"; exit 9'), **keys)


def writer(name, parent, **keys):
    """Return a command that tries each kind of write, and prints those that have worked."""
    tries = []
    for write, script in WRITES.items():
        directory = parent / name / write
        (directory / "inner").mkdir(parents=True)
        (directory / "old").write_text("old")
        tries.append(f"( cd {directory} && {script} ) 2>/dev/null && printf '{write} '")
    return saying("; ".join(tries), name, **keys)


@needs_landlock
async def test_a_command_writes_only_what_it_declares(tmp_path, lasting):
    everything = f"<{' '.join(WRITES)} >"
    keys = ("data", "shared_data", "accept_local_data")
    declaring = [writer(key, lasting, **{key: (str(lasting / key),)}) for key in keys]
    allowed = [
        *declaring,
        writer("temporary", tmp_path),
        writer("development", lasting, is_in_development=True, accept_local_data=()),
    ]
    refused = [
        writer("new", lasting),
        writer("neighbour", lasting, data=(str(lasting / "data"),)),
    ]
    said = await outputs(tmp_path, *allowed, *refused)
    assert said == [everything] * len(allowed) + ["<>"] * len(refused)


@needs_landlock
async def test_only_a_directory_that_may_be_lost_is_made(tmp_path, lasting):
    places = {"accept_local_data": (f"{lasting}/a/cache",), "data": (f"{lasting}/orders",)}
    config = saying(f"touch {lasting}/a/cache/page && ls {lasting}", **places)
    assert await outputs(tmp_path, config) == ["<a>"]


@needs_landlock
@pytest.mark.parametrize(
    "error",
    [
        "PermissionError: [Errno 13] Permission denied: 'uploads/a'",
        "sqlite3.OperationalError: unable to open database file",
        "attempt to write a readonly database",
        "Error: EACCES, mkdir '/var/lib/shop'",
        "OSError: [Errno 18] Invalid cross-device link",
    ],
)
def test_only_a_confined_commands_refused_write_names_the_keys(error):
    hint = kind_of(saying("")).failure_hint
    assert "data, shared_data or accept_local_data" in hint(error)
    assert hint("exit code 1: ModuleNotFoundError: No module named 'stripe'") == ""


def test_sqlite_of_a_confined_command_does_not_blame_the_unit():
    output = "sqlite3.OperationalError: unable to open database file"
    assert sandbox.hint(output, "nefia-guard", "/srv/shop", is_confined=True) == ""


async def test_the_umask_is_inherited_unless_the_service_has_one(tmp_path):
    hook = HookConfig(name="hook", on_promote=("touch", f"{tmp_path}/made"), umask="0002")
    before = os.umask(0o077)
    try:
        said = await outputs(tmp_path, saying("umask"), saying("umask", "open", umask="0027"))
        (tmp_path / "hook").mkdir()
        async with open_guard([hook], tmp_path / "hook", CLOCK) as guard:
            await begin(guard)
            await guard.service(hook).start(TENURE)
    finally:
        os.umask(before)
    assert said == ["<0077>", "<0027>"]
    assert (tmp_path / "made").stat().st_mode & 0o777 == 0o664


@as_root
async def test_a_user_has_its_other_groups(tmp_path, monkeypatch):
    own = pwd.getpwnam("nobody").pw_gid
    other = grp.getgrnam("daemon").gr_gid
    monkeypatch.setattr(os, "getgrouplist", lambda user, gid: [gid, other])
    said = await outputs(tmp_path, saying("id -G", user="nobody"), saying("id -G", "root"))
    assert said == [f"<{own} {other}>", "<0>"]

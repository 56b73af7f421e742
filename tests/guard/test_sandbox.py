"""The error of a command that the sandbox has stopped says which path to open, and how."""

import pytest

from nefia.guard import sandbox
from tests.packaged import PACKAGING

UNIT = "nefia-guard.service"


@pytest.mark.parametrize(
    ("output", "opened"),
    [
        ("OSError: [Errno 30] Read-only file system: '/srv/shop/media/a.png'", "/srv/shop/media"),
        ("  File \"/opt/a.py\"\nOSError: [Errno 30] Read-only file system: 'app.log'", "/srv/app"),
        ("Error: EROFS: read-only file system, mkdir '/srv/node/uploads'", "/srv/node"),
        ('open() "/opt/nginx/error.log" failed (30: Read-only file system)', "/opt/nginx"),
        ("sh: 1: cannot create /opt/app/state: Read-only file system", "/opt/app"),
        ("/opt/run.sh: line 3: logs/today: Read-only file system", "/srv/app/logs"),
        ("mkdir: cannot create directory \u2018/srv/a/b\u2019: Read-only file system", "/srv/a"),
        ("Error: 'log' isn't writable [OSError(30, 'Read-only file system')]", "/srv/app"),
        ("open /data/app/db: read-only file system", "/data/app"),
        ("java.io.FileNotFoundException: /opt/app/a.log (Read-only file system)", "/opt/app"),
        ("sqlite3.OperationalError: attempt to write a readonly database", "/srv/app"),
        ("OSError: [Errno 30] Read-only file system: '${DATA}/a'", "${DATA}"),
        ("OSError: [Errno 30] Read-only file system: '${LOG_FILE}'", "DIRECTORY"),
        ("OSError: [Errno 30] Read-only file system: '/data'", "DIRECTORY"),
        ("OSError: [Errno 30] Read-only file system", "DIRECTORY"),
    ],
)
def test_the_path_to_open_is_named(output, opened):
    hint = sandbox.hint(output, UNIT, directory="/srv/app")
    assert f"add ReadWritePaths={opened} with systemctl edit {UNIT}" in hint
    assert not sandbox.hint(output, unit="", directory="/srv/app")


@pytest.mark.parametrize(
    ("output", "setting"),
    [
        ("starting\nsh: 1: /home/me/app: not found", "ProtectHome=read-only"),
        ("Error: EACCES: permission denied, mkdir '/home/me/.npm'", "ProtectHome=read-only"),
        ("cannot run /tmp/app: [Errno 2] No such file or directory", "PrivateTmp=no"),
        ("mount: Operation not permitted", "CapabilityBoundingSet="),
    ],
)
def test_another_setting_is_named(output, setting):
    assert setting in sandbox.hint(output, UNIT)


@pytest.mark.parametrize(
    "output",
    [
        "sh: 1: /opt/home/app: not found",
        'open() "/var/log/nginx/error.log" failed (30: Read-only file system)',
        "sqlite3.OperationalError: unable to open database file",
    ],
)
def test_the_sandbox_is_not_blamed_for_other_failures(output):
    assert sandbox.hint(output, UNIT, directory="/var/lib/app") == ""


def test_any_failed_hook_is_told_where_it_ran():
    output = "mount: /srv: permission denied."
    assert sandbox.hint(output, UNIT, is_hook=True) == f"; it ran in the sandbox of {UNIT}"
    assert sandbox.hint(output, unit="", is_hook=True) == ""


def test_what_counts_as_writable_is_what_the_unit_opens():
    lines = (PACKAGING / UNIT).read_text().splitlines()
    opened = [line.removeprefix("ReadWritePaths=") for line in lines if "ReadWritePaths=/" in line]
    assert {*sandbox.WRITABLE} == {*" ".join(opened).split(), "/tmp", "/dev", "/proc", "/sys"}

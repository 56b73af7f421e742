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
    hint = sandbox.hint(output, UNIT, directory="/srv/app", is_closed=lambda path: True)
    assert f"add ReadWritePaths=-{opened} with systemctl edit {UNIT}" in hint
    assert not sandbox.hint(output, unit="", directory="/srv/app")


@pytest.mark.parametrize(
    ("output", "setting"),
    [
        ("cannot run /tmp/app: [Errno 2] No such file or directory", "PrivateTmp=no"),
        ("mount: Operation not permitted", "CapabilityBoundingSet="),
    ],
)
def test_another_setting_is_named(output, setting):
    assert setting in sandbox.hint(output, UNIT)


@pytest.mark.parametrize(
    "output",
    [
        "sh: 1: /home/me/app: not found",
        "Error: EACCES: permission denied, mkdir '/home/me/.npm'",
        'open() "/var/log/nginx/error.log" failed (30: Read-only file system)',
        "sh: 1: cannot create /mnt/nas/state: Read-only file system",
        "sqlite3.OperationalError: unable to open database file",
    ],
)
def test_the_sandbox_is_not_blamed_for_other_failures(output):
    assert sandbox.hint(output, UNIT, directory="/var/lib/app") == ""


@pytest.mark.parametrize(
    ("unit", "command"),
    [(UNIT, "systemctl restart nefia-guard nefia"), ("nefia.service", "systemctl restart nefia")],
)
def test_the_advised_restart_is_a_switchover(unit, command):
    """A restart of the guard alone would kill the leader's databases."""
    assert sandbox.hint("cannot create /usr/a/b: Read-only file system", unit).endswith(command)


def test_any_failed_hook_is_told_where_it_ran():
    output = "cannot attach the disk"
    assert sandbox.hint(output, UNIT, is_hook=True) == f"; it ran in the sandbox of {UNIT}"
    assert sandbox.hint(output, unit="", is_hook=True) == ""


def test_the_unit_protects_only_the_system():
    """`strict` would also close every share that is not below /var."""
    assert "ProtectSystem=yes" in (PACKAGING / UNIT).read_text().splitlines()
    output = "sh: 1: cannot create /usr/local/app/state: Read-only file system"
    assert "ReadWritePaths=-/usr/local/app " in sandbox.hint(output, UNIT)


@pytest.mark.parametrize(
    ("output", "is_refused"),
    [
        ("mount: /srv/data: permission denied.\npromoted", True),
        ("starting\nmount.nfs: Operation not permitted", True),
        ("mount: /srv: must be superuser to use mount.", True),
        ("mount error(1): Operation not permitted", True),
        ("mount: /proc: permission denied.", False),  # It is mounted already.
        ("umount: /srv/data: permission denied.", False),
        ("mount: /srv/data: not needed today", False),
    ],
)
def test_a_refused_mount_is_told_by_its_own_words(output, is_refused):
    assert ("volumes.md" in sandbox.refused_mount(output, UNIT)) == is_refused
    assert sandbox.refused_mount(output, unit="") == ""


@pytest.mark.parametrize(
    ("has_postfix", "can_write", "gains_no_privileges", "fails"),
    [
        (True, False, True, True),
        (False, False, True, False),
        (True, True, True, False),
        (True, False, False, False),
    ],
)
def test_mail_is_made_to_fail_only_where_it_would_hang(
    tmp_path, monkeypatch, has_postfix, can_write, gains_no_privileges, fails
):
    monkeypatch.setattr(sandbox, "POSTFIX_MAILDROP", tmp_path if has_postfix else tmp_path / "no")
    monkeypatch.setattr(sandbox.os, "access", lambda path, mode: can_write)
    monkeypatch.setattr(sandbox, "_gains_no_privileges", lambda: gains_no_privileges)
    assert ("MAIL_CONFIG" in sandbox.mail_variables()) == fails

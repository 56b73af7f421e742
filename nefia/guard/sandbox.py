"""Confines commands, and recognizes the failures that nefia-guard.service has probably caused.

A hint goes by the command's output alone, since the guard must not wait for a disk.
"""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePath

from nefia.config.schema.service_base import SCRATCH, Declared
from nefia.linux import landlock

GUARD_UNIT = "nefia-guard.service"
PROTECTED = ("/usr", "/boot", "/efi", "/home", "/root")
"""The guard's unit protects the first three, and an operator's ProtectHome= the others. If another
path is read-only, its mount is the cause."""
POSTFIX_MAILDROP = "/var/spool/postfix/maildrop"
MAIL_SPOOLS = (POSTFIX_MAILDROP, "/var/spool/exim4")
"""A confined command can write there. Each machine delivers its own mail, also as a standby."""
NO_MAIL = {
    "MAIL_CONFIG": "/nefia: to send mail, add the service's user to the group postdrop on each node"
}
"""Postfix quotes this value as a directory that it cannot open."""

_PATH = r"[\w./@+${}-]{1,200}"
"""A path, in which the name of a variable may stand for its masked value."""
_READ_ONLY = re.compile(r"(?i)read-only file system")
_REFUSED_PATHS = (
    rf"(?i)read-only file system(?::|, \w+) '({_PATH})'",  # Python and Node.js
    rf"(?i)(?:^|[\s'\u2018])({_PATH})['\u2019]?: read-only file system",  # shells, coreutils and Go
    rf"(?:^|[\s'\"])(/{_PATH})",
    rf"'({_PATH})'",
)
"""Where the line of such an error has its path. The first pattern that matches counts."""
_SQLITE = re.compile(r"attempt to write a readonly database|unable to open database file")
"""SQLite names neither its file nor the error of the system call."""
_REFUSED_MOUNT = re.compile(
    r"(?m)^mount(?:: (?P<path>/.*?)|\.\w+| error\(1\)): "
    r"(?:permission denied|Operation not permitted|must be superuser)"
)
"""The words of mount(8), and of its helpers for NFS and CIFS."""

_OTHER_SIGNS = {
    r"Address family not supported": "limits the kinds of sockets (RestrictAddressFamilies=)",
    r"no new privileges": "allows no new privileges (NoNewPrivileges=)",
    r"Operation not permitted": (
        "limits what root may do (CapabilityBoundingSet=, SystemCallFilter= or DevicePolicy=)"
    ),
    r"^(?=.*(?<![\w/])/tmp/).*([Nn]o such file|not found)": (
        "has its own /tmp (PrivateTmp=no shares the machine's)"
    ),
}
"""Each pattern matches an error text of libc, and maps to what systemd.exec(5) does to cause it."""


def is_protected(path: str) -> bool:
    return any(map(PurePath(path).is_relative_to, PROTECTED))


def require_writable(declared: Declared) -> None:
    """Raise OSError for data that the unit keeps read-only. Only a forked child may call it.

    A program with SQLite would start there and pass its check, and refuse each order.
    """
    for directory in filter(os.path.isdir, declared.places):
        is_read_only = os.statvfs(directory).f_flag & os.ST_RDONLY
        if is_read_only and is_protected(os.path.realpath(directory)):
            raise OSError(
                f"its data in {directory} is read-only; move it to /var/lib or /srv, or "
                + _how_to_open(directory, GUARD_UNIT)
            )


def confine(declared: Declared) -> None:
    """Confine a forked child, which has its user by now. It may wait for a disk. Raises OSError."""
    for directory in declared.accept_local_data:
        with suppress(OSError):  # The program could have made it, but cannot once it is confined.
            os.makedirs(directory)
    try:
        landlock.allow_writes_only_in((*SCRATCH, *MAIL_SPOOLS, *declared.places))
    except OSError as error:
        raise OSError(f"it cannot be confined to its data with Landlock: {error}") from None


def mail_variables() -> dict[str, str]:
    """Return variables that make `mail` fail at once where it would hang. For a forked child.

    Postfix's postdrop is setgid. Without that privilege, it tries for ever to create its file.
    """
    is_shut_out = os.path.isdir(POSTFIX_MAILDROP) and not os.access(POSTFIX_MAILDROP, os.W_OK)
    return NO_MAIL if is_shut_out and _gains_no_privileges() else {}


def _gains_no_privileges() -> bool:
    return b"\nNoNewPrivs:\t1" in Path("/proc/self/status").read_bytes()


def refused_mount(output: str, unit: str) -> str:
    """Return a clause if `mount` has reported the unit's refusal, or "". Its script may go on.

    A refusal is harmless if somebody else has mounted the volume.
    """
    for found in _REFUSED_MOUNT.finditer(output) if unit else ():
        if not _is_mounted(found["path"]):
            return (
                f"; nothing can be mounted in the sandbox of {unit}, so mount the volume with a "
                "unit (docs/guides/volumes.md)"
            )
    return ""


def _is_mounted(path: str | None) -> bool:
    """This asks /proc, since a look at the path could wait for a disk."""
    with suppress(OSError), open("/proc/self/mounts", errors="replace") as mounts:
        return any(line.split()[1].replace(r"\040", " ") == path for line in mounts)
    return False


def hint(
    output: str,
    unit: str,
    directory: str | None = None,
    *,
    is_hook: bool = False,
    is_confined: bool = False,
    is_closed: Callable[[str], bool] = is_protected,
) -> str:
    """Return a clause for the error. Without a sign of the sandbox, only a hook gets one.

    `output` must be masked, since the clause quotes it. `unit` is empty outside systemd.
    `directory` is the command's working directory. `is_closed` knows that unit's read-only paths.
    """
    if not unit:
        return ""
    if clause := refused_mount(output, unit):
        return clause
    closed = _refused_directory(output, directory, is_confined)
    if closed and is_closed(closed):
        advice = f"; the likely cause is the sandbox of {unit}: {_how_to_open(closed, unit)}"
        if directory and PurePath(closed).is_relative_to(directory):
            advice += (
                "; if files: has that directory, write to /var/lib instead, since a push deletes "
                "the data"
            )
        return advice
    if is_confined and "no new privileges" in output:
        return "; a command can gain no privileges, so run the program as kind: systemd"
    for sign, effect in _OTHER_SIGNS.items():
        if re.search(sign, output, re.MULTILINE):
            return (
                f"; the likely cause is the sandbox of {unit}, which {effect}: change that with "
                f"systemctl edit {unit}, or run the program as kind: systemd"
            )
    return f"; it ran in the sandbox of {unit}" if is_hook else ""


def _how_to_open(path: str, unit: str) -> str:
    """A restart of the guard alone would kill the services, and a database could not save."""
    units = "nefia-guard nefia" if unit == GUARD_UNIT else unit.removesuffix(".service")
    return (
        f"on each node, add {_opening(path)} with systemctl edit {unit}, and run systemctl "
        f"restart {units}"
    )


def _opening(path: str) -> str:
    """Return the setting that opens a path. Without "-", the unit fails while that is missing."""
    escaped = "-" + re.sub(r'["\\]', r"\\\g<0>", path).replace("%", "%%")
    quoted = f'"{escaped}"' if re.search(r"""[\s'"\\]""", path) else escaped
    return f"ReadWritePaths={quoted}"


def _refused_directory(output: str, directory: str | None, is_confined: bool) -> str:
    """Return the directory that a write has found read-only, or "".

    That directory exists, or the error would be another. The refused file itself may not.
    """
    refusals = [line for line in output.splitlines() if _READ_ONLY.search(line)]
    if refusals:
        return _directory_named_in(refusals[-1], directory)
    if directory and _SQLITE.search(output) and not is_confined:
        return directory  # A confined command has not declared it, or it would not have started.
    return ""


def _directory_named_in(line: str, directory: str | None) -> str:
    found = next(filter(None, (re.findall(each, line) for each in _REFUSED_PATHS)), None)
    path = found[-1] if found else ""
    if path and not path.startswith("$"):
        path = os.path.normpath(os.path.join(directory or "/", path))
    parent = os.path.dirname(path)
    # Opening / would undo the whole sandbox.
    return "DIRECTORY" if parent in ("", "/") else parent

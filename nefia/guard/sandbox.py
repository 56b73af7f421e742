"""Confines commands, and recognizes the failures that nefia-guard.service has probably caused.

A hint goes by the command's output alone, since the guard must not wait for a disk.
"""

import os
import re
from contextlib import suppress
from pathlib import PurePath

from nefia.config.schema.service_base import SCRATCH, Declared
from nefia.linux import landlock

WRITABLE = ("/etc", "/var", "/run", "/tmp", "/dev", "/proc", "/sys")
"""The sandbox leaves these writable. If one is read-only, the disk or a mount is the cause."""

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

_IN_A_HOME = r"(?<![\w/])/(?:home|root)/"
_OTHER_SIGNS = {
    r"Address family not supported": "limits the kinds of sockets (RestrictAddressFamilies=)",
    r"no new privileges": "allows no new privileges (NoNewPrivileges=)",
    r"Operation not permitted": (
        "limits what root may do (CapabilityBoundingSet=, SystemCallFilter= or DevicePolicy=)"
    ),
    rf"^(?=.*{_IN_A_HOME}).*([Nn]o such file|not found|[Pp]ermission denied)": (
        "may hide /home and /root (ProtectHome=read-only shows them)"
    ),
    r"^(?=.*(?<![\w/])(/var)?/tmp/).*([Nn]o such file|not found)": (
        "has its own /tmp and /var/tmp (PrivateTmp=no shares them)"
    ),
}
"""Each pattern matches an error text of libc, and maps to what systemd.exec(5) does to cause it."""


def require_writable(declared: Declared) -> None:
    """Raise OSError for data that the unit keeps read-only. Only a forked child may call it.

    A program with SQLite would start there and pass its check, and refuse each order.
    """
    for directory in filter(os.path.isdir, declared.places):
        if os.statvfs(directory).f_flag & os.ST_RDONLY and _is_closed(os.path.realpath(directory)):
            raise OSError(
                f"its data in {directory} is read-only; on each node, add ReadWritePaths="
                f"{_for_unit(directory)} with systemctl edit nefia-guard, and restart that unit; "
                "if it is meant to be read-only, mount it below /var"
            )


def confine(declared: Declared) -> None:
    """Confine a forked child, which has its user by now. It may wait for a disk. Raises OSError."""
    for directory in declared.accept_local_data:
        with suppress(OSError):  # The program could have made it, but cannot once it is confined.
            os.makedirs(directory)
    try:
        landlock.allow_writes_only_in((*SCRATCH, *declared.places))
    except OSError as error:
        raise OSError(f"it cannot be confined to its data with Landlock: {error}") from None


def hint(
    output: str,
    unit: str,
    directory: str | None = None,
    *,
    is_hook: bool = False,
    is_confined: bool = False,
    writable: tuple[str, ...] = WRITABLE,
) -> str:
    """Return a clause for the error. Without a sign of the sandbox, only a hook gets one.

    `output` must be masked, since the clause quotes it. `unit` is empty outside systemd.
    `directory` is the command's working directory. `writable` is what that unit leaves open.
    """
    if not unit:
        return ""
    if closed := _closed_directory(output, directory, is_confined, writable):
        advice = (
            f"; the likely cause is the sandbox of {unit}: on each node, add "
            f"ReadWritePaths={_for_unit(closed)} with systemctl edit {unit}, and restart that unit"
        )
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


def _for_unit(path: str) -> str:
    """Quote a path for a unit's file."""
    escaped = re.sub(r'["\\]', r"\\\g<0>", path).replace("%", "%%")
    return f'"{escaped}"' if re.search(r"""[\s'"\\]""", path) else escaped


def _closed_directory(
    output: str, directory: str | None, is_confined: bool, writable: tuple[str, ...]
) -> str:
    """Return the directory in which the sandbox has refused a write, or "" if it has not.

    That directory exists, or the error would be another. The refused file itself may not.
    """
    refusals = [line for line in output.splitlines() if _READ_ONLY.search(line)]
    if refusals:
        closed = _directory_named_in(refusals[-1], directory)
    elif directory and _SQLITE.search(output) and not is_confined:
        closed = directory  # A confined command has not declared it, or it would not have started.
    else:
        return ""
    return closed if _is_closed(closed, writable) else ""


def _is_closed(path: str, writable: tuple[str, ...] = WRITABLE) -> bool:
    return not any(map(PurePath(path).is_relative_to, writable))


def _directory_named_in(line: str, directory: str | None) -> str:
    found = next(filter(None, (re.findall(each, line) for each in _REFUSED_PATHS)), None)
    path = found[-1] if found else ""
    if path and not path.startswith("$"):
        path = os.path.normpath(os.path.join(directory or "/", path))
    parent = os.path.dirname(path)
    # Opening / would undo the whole sandbox.
    return "DIRECTORY" if parent in ("", "/") else parent

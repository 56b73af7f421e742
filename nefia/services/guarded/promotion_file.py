"""The file that lists the hooks whose `on_promote` has begun, and whose `on_demote` has not ended.

It exists only while there are such hooks. Its first line has the format's version and a checksum of
the JSON that follows. It lies beside the data directory and in no backup, because it describes this
machine, whatever cluster that belongs to. All functions may block on the disk.
"""

import os
import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from nefia.base.accounts import Account
from nefia.guard.identity import RECORD_NAME
from nefia.storage import files

VERSION = 2
"""Version 1 differs only in that its accounts have no groups and no umask."""
MAX_BYTES = 16 * 1024 * 1024
_MAGIC = b"nefia-promoted-hooks"
_UNFINISHED_NAME = f"{RECORD_NAME}.new"


class Promotion(msgspec.Struct, frozen=True):
    """All that is needed to demote a hook, which may have left nefia.yaml by then."""

    guard: str
    """The identity of the guard that started it (`guard.identity`), or "" if that is unknown."""
    name: str
    on_demote: tuple[str, ...]
    stop_timeout: float
    account: Account | None
    env: tuple[tuple[str, str], ...]
    """The hook's own variables."""
    environment: dict[str, str]
    """The variables of its tenure."""


class Unusable(Exception):
    """The file exists, but its content cannot be known or trusted."""


def exists(state_dir: Path) -> bool:
    return os.path.lexists(state_dir / RECORD_NAME) or may_be_incomplete(state_dir)


def may_be_incomplete(state_dir: Path) -> bool:
    """Return True if the last write has failed or was interrupted.

    Such a write leaves its unfinished file. Creating that file needs no free block, so this works
    even on a full disk.
    """
    return os.path.lexists(state_dir / _UNFINISHED_NAME)


def read(state_dir: Path) -> list[Promotion]:
    """Return the recorded hooks. Raises Unusable, after an attempt to keep a copy of the file."""
    path = state_dir / RECORD_NAME
    if not os.path.lexists(path):
        return []
    try:
        with open(files.open_regular(path, os.O_NOFOLLOW), "rb") as file:
            found = os.fstat(file.fileno())
            content = file.read(MAX_BYTES)
    except OSError as error:
        raise Unusable(f"{path} cannot be read: {error.strerror}") from None
    try:
        if found.st_uid != os.geteuid() or found.st_mode & 0o022:
            raise ValueError("another user can change it")  # Its commands may run as root.
        return _decode(content)
    except (ValueError, msgspec.DecodeError) as error:
        with suppress(OSError):
            files.write_new(state_dir / f"{files.ASIDE_PREFIX}{RECORD_NAME}", [content])
        raise Unusable(f"{path} cannot be used: {error}") from None


def write(state_dir: Path, promotions: Sequence[Promotion]) -> None:
    """Replace the file atomically and durably. Only its owner can read it. Raises OSError."""
    path = state_dir / RECORD_NAME
    unfinished = state_dir / _UNFINISHED_NAME
    try:
        if promotions:
            body = msgspec.json.encode(promotions)
            files.write_new(unfinished, [b"%s\n%s" % (_first_line(body), body)])
            files.replace(unfinished, path)
        else:
            files.remove(path)
            files.remove(unfinished)
    finally:
        files.sync_directory(state_dir)  # Also after a failure: see `may_be_incomplete`.


def _first_line(body: bytes, version: int = VERSION) -> bytes:
    return b"%s %d %08x" % (_MAGIC, version, zlib.crc32(body))


def _decode(content: bytes) -> list[Promotion]:
    first_line, _, body = content.partition(b"\n")
    match first_line.split(b" "):
        case [magic, version, *_] if magic == _MAGIC and version.isdigit():
            if int(version) > VERSION:
                raise ValueError(f"it has format {int(version)}, and this nefia reads {VERSION}")
    if first_line not in (_first_line(body), _first_line(body, 1)):
        raise ValueError("it is corrupt")
    return msgspec.json.decode(body, type=list[Promotion])

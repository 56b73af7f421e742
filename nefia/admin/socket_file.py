"""The file of a listening socket: creating it with the right permissions, and removing it."""

import errno
import grp
import os
import socket
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from nefia.base.errors import (
    DataInUse,
    DiskFailed,
    InvalidConfiguration,
    Permission,
)

LISTEN_BACKLOG = 128
MAX_PATH_BYTES = 107
"""The longest path that the kernel accepts for a Unix socket."""


@asynccontextmanager
async def listening(
    path: Path, group: str | int | None, *, owner: int | None = None, name: str = "admin socket"
) -> AsyncIterator[trio.SocketListener]:
    """Listen at `path`, and remove the socket file afterwards unless it has been replaced.

    `group` is a name or an id. `name` is what errors call the socket.

    With `owner`, the socket is for that uid alone, and its directory is left as it is.

    Raises DataInUse if another daemon listens there, InvalidConfiguration if the path is too long
    or the group unknown, and Permission or DiskFailed if the socket cannot be created.
    """
    if len(os.fsencode(path)) > MAX_PATH_BYTES:
        raise InvalidConfiguration(
            f"the path of the {name}, {path}, is longer than the limit of {MAX_PATH_BYTES} bytes",
            hint="choose a shorter directory",
        )
    group_id = group if isinstance(group, int) else group_id_of(group, "admin_group")
    try:
        remove_stale(path)
        listener, made = _listen(path, group_id, owner)
    except PermissionError as error:
        raise Permission(f"cannot create the {name} {path}: {error.strerror}") from None
    except OSError as error:
        raise DiskFailed(
            f"cannot create the {name} {path}: {error.strerror}",
            full=error.errno in (errno.ENOSPC, errno.EDQUOT),
        ) from None
    async with listener:
        try:
            yield listener
        finally:
            _remove(path, made)


def group_id_of(group: str | None, key: str) -> int | None:
    """Look up the group that `key` of nefia.yaml names. Raises InvalidConfiguration."""
    if group is None:
        return None
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise InvalidConfiguration(f'{key}: there is no group "{group}"') from None


def remove_stale(path: Path) -> None:
    """Remove a socket file that nothing listens on. Raises DataInUse for anything else at
    `path`.
    """
    try:
        found = path.lstat()
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(found.st_mode):
        raise DataInUse(f"{path} exists and is not a socket", hint="move it out of the way")
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(os.fspath(path))
        except ConnectionRefusedError, FileNotFoundError:
            _remove(path, found)
            return
        except BlockingIOError:
            pass  # The backlog is full, so a daemon listens there, though it may be frozen.
    raise DataInUse(f"another daemon serves {path}", socket=os.fspath(path))


def _remove(path: Path, made: os.stat_result) -> None:
    try:
        found = path.lstat()
        if (found.st_dev, found.st_ino) == (made.st_dev, made.st_ino):
            path.unlink()
    except FileNotFoundError:
        pass


def _listen(
    path: Path, group_id: int | None, owner: int | None
) -> tuple[trio.SocketListener, os.stat_result]:
    server = socket.socket(socket.AF_UNIX)
    try:
        server.setblocking(False)
        # Linux gives the file the mode of the unbound socket, so it is never open to others.
        os.fchmod(server.fileno(), 0o600)
        server.bind(os.fspath(path))
        if owner is not None:
            os.chown(path, owner, -1, follow_symlinks=False)
        elif group_id is None:
            _close_to_group(path.parent)
        else:
            _open_to_group(path, group_id)
        server.listen(LISTEN_BACKLOG)
        return trio.SocketListener(trio.socket.from_stdlib_socket(server)), path.lstat()
    except BaseException:
        server.close()
        raise


def _open_to_group(path: Path, group_id: int) -> None:
    os.chown(path, -1, group_id)
    path.chmod(0o660)
    directory = path.parent.stat()
    search_bit = stat.S_IXGRP if directory.st_gid == group_id else stat.S_IXOTH
    if not directory.st_mode & search_bit:
        # The group may traverse the state directory, but not list it.
        os.chown(path.parent, -1, group_id)
        owner_bits = directory.st_mode & stat.S_IRWXU
        path.parent.chmod(owner_bits | stat.S_IXGRP)


def _close_to_group(directory: Path) -> None:
    """Undo `_open_to_group` of an earlier start. Any other mode is the operator's choice."""
    if stat.S_IMODE(directory.stat().st_mode) == 0o710:
        with suppress(PermissionError):  # Another user owns it, so that user has set this mode.
            directory.chmod(0o700)
            os.chown(directory, -1, os.getegid())

"""Serves the workers' socket for as long as `worker_socket` grants anything.

The socket has a directory of its own, which is never removed or replaced. A container that mounts
the directory therefore finds the new socket after the daemon's restart.
"""

import os
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from nefia.admin.socket_file import group_id_of, listening
from nefia.api.remarks.daemon import WorkerSocketFailed
from nefia.api.sockets import WORKER_SOCKET_NAME
from nefia.base.errors import NefiaError, Permission
from nefia.base.threads import in_thread
from nefia.config.schema.top_level import WorkerSocketConfig

DIRECTORY_MODE = 0o755
"""The socket's own mode decides who may connect, so a change of its group needs none here."""

Serve = Callable[[trio.SocketListener, WorkerSocketConfig], Awaitable[None]]
"""Serves the clients of a listener with the grants of this configuration, until cancelled."""

_log = structlog.get_logger("nefia.daemon")


class WorkerSocket:
    """`warning` says why the socket is missing. That is no reason to stop the leader's services."""

    def __init__(self, serve: Serve) -> None:
        self.warning: WorkerSocketFailed | None = None
        self._serve = serve
        self._config: WorkerSocketConfig | None = None
        self._scope = trio.CancelScope()
        self._serving = trio.Lock()

    async def follow(self, config: WorkerSocketConfig, nursery: trio.Nursery) -> None:
        """Open, reopen or close the socket.

        Any change disconnects all clients, so that no waiting claim outlives its grant.
        """
        if config == self._config and self.warning is None:
            return
        self._scope.cancel()
        self._scope = trio.CancelScope()
        self._config = config
        self.warning = None
        if not config.grants_anything:
            return
        try:
            await nursery.start(self._run, config, self._scope)
        except NefiaError as error:
            self.warning = WorkerSocketFailed(str(config.directory), error.message)
            _log.error("worker_socket_failed", error=error.message)

    async def _run(
        self,
        config: WorkerSocketConfig,
        scope: trio.CancelScope,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        group_id = await in_thread(group_id_of, config.group, "worker_socket.group")
        await in_thread(make_directory, config.directory)
        path = config.directory / WORKER_SOCKET_NAME
        # The lock waits for the previous socket, which may still be closing.
        async with self._serving, listening(path, group_id, name="workers' socket") as listener:
            task_status.started()
            with scope:
                await self._serve(listener, config)


def make_directory(directory: Path, mode: int = DIRECTORY_MODE) -> None:
    """Create the directory, or check the one that exists. Raises OSError and Permission."""
    with suppress(FileExistsError):
        directory.mkdir(mode)
        directory.chmod(mode)  # The unit's umask would lock out the group.
    found = directory.stat()
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise Permission(
            f"other users can write to {directory}, and could replace the socket with their own"
        )

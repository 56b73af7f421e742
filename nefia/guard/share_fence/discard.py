"""Discards the writes that wait behind a shut gate. Everything here blocks, and raises OSError.

They wait in three places, which have to be emptied in this order:

1. The cache, and the processes that hang in `close` until it is written. A forced unmount fails all
   requests of a mount that are under way, and NFS drops a page whose write has failed. The mount
   itself stays, since the fence has it open. One attempt leaves the pages that were not yet sent
   for, so it is repeated beside a sync.
2. The send queues of the sockets, which also outlast a closed socket.
3. The inodes, which remember the failures, and would fail the next `fsync` of each file.
"""

import errno
import os
import signal
import socket
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from nefia.base import linux, procfs
from nefia.guard.ipc import Share
from nefia.guard.share_fence.gate import Server, server_of
from nefia.linux import mounts, tcp_sockets

DROP_CACHES = Path("/proc/sys/vm/drop_caches")
DISCARD_SECONDS = 60.0
"""After this long, an attempt to empty the cache has failed."""
FORCE_SECONDS = 0.05
"""The pause between two forced unmounts."""
EMPTY_SECONDS = 0.5
"""A sync that takes longer is taken to have found something."""
ASLEEP_SECONDS = 1.0
"""A process that the forced unmounts have not woken for this long waits for something else."""


class Unfit(Exception):
    """This machine lacks something that the fence needs for a share."""


class OpenShare:
    """A share's mount, which cannot be unmounted while this object is open."""

    def __init__(self, share: Share, *, is_taken_over: bool = False) -> None:
        """This asks the server nothing, so it also works behind a shut gate."""
        self._fds: list[int] = []
        self.share = share
        self._root = self._open(share.mount_point, os.O_PATH)
        self._directory: int | None = None
        self.mount = mounts.mount_behind(self._root)
        if self.mount.kind not in mounts.NFS_TYPES or self.mount.point != share.mount_point:
            raise OSError(f"{share.mount_point} is no longer an NFS mount")
        self.server = server_of(self.mount)
        self.dying_before = set() if is_taken_over else _killed_or_exiting()
        """The processes that hung before any service had started on it."""

    def __del__(self) -> None:
        self.close()  # A thread that has waited too long returns its result to nobody.

    def open_directory(self) -> None:
        """Get a descriptor for `sync`. That asks the server."""
        if self.share.directory and self._directory is None:
            self._directory = self._open(self.share.directory, os.O_RDONLY)

    def _open(self, path: str, flags: int) -> int:
        self._fds.append(os.open(path, flags | os.O_DIRECTORY))
        return self._fds[-1]

    def close(self) -> None:
        while self._fds:
            os.close(self._fds.pop())

    def require_fit(self) -> None:
        """Try each step of a discard without its effect. That asks the server. Raises Unfit."""
        try:
            mounts.require_right_to_force(self._root)
        except PermissionError:
            raise Unfit("nefia may not force an unmount, which needs CAP_SYS_ADMIN") from None
        if not os.access(DROP_CACHES, os.W_OK):
            raise Unfit(f"nefia may not write to {DROP_CACHES}")
        try:
            _destroy_a_socket()
        except OSError as error:
            raise Unfit(f"this kernel cannot destroy a socket: {error.strerror}") from None
        os.fstatvfs(self._root)  # An idle mount may have closed its connection.
        if not tcp_sockets.connections_to(*self.server):
            raise Unfit(
                f"this network namespace has no connection to port {self.server.port} of "
                f"{self.server.address}; if the server has another, name it in the option port="
            )

    def fail_requests(self) -> None:
        try:
            mounts.force_unmount(self._root)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise

    def sync(self) -> None:
        with suppress(OSError):  # It reports the writes that were failed.
            if self._directory is None:
                os.sync()
            else:
                linux.syncfs(self._directory)


def empty_cache(share: OpenShare, *others: OpenShare) -> None:
    """Fail the mount's requests until no killed process waits for it, and a sync finds nothing.

    `others` are the other held shares. A killed process may hang on any of them.
    """
    give_up_at = time.monotonic() + DISCARD_SECONDS
    dying = _Dying(but=share.dying_before)
    sync = threading.Thread()
    while time.monotonic() < give_up_at:
        for each in (share, *others):
            each.fail_requests()
        time.sleep(FORCE_SECONDS)
        if sync.is_alive():
            continue
        have_settled = dying.have_settled()
        sync = threading.Thread(target=share.sync, daemon=True)
        sync.start()
        sync.join(EMPTY_SECONDS)
        if have_settled and not sync.is_alive():
            share.fail_requests()  # An exit may have left a request, such as for a deletion.
            return
    if dying.pids and not sync.is_alive():
        raise OSError(f"the killed process {dying.pids[0]} does not end")
    raise OSError(f"{share.mount.point} still has unwritten pages")


def empty_sockets(servers: Collection[Server]) -> None:
    """NFS connects again, and repeats the requests of its other mounts."""
    for server in servers:
        for connection in tcp_sockets.connections_to(*server):
            tcp_sockets.destroy(connection)


def forget_failures() -> None:
    """Evict the machine's unused inodes. The kernel cannot do that for one mount alone."""
    DROP_CACHES.write_text("3")


class _Dying:
    """The machine's processes that were killed or exiting when the discard began.

    A process that waits for a held share wakes at each forced unmount. One that sleeps on waits
    for something else, such as another mount behind the same gate. It ends only once the gate is
    gone. It runs no code again, so it can dirty no further page of the share.
    """

    def __init__(self, but: set[tuple[int, int]]) -> None:
        self._sleeps = {each: procfs.sleeps_of(each[0]) for each in _killed_or_exiting() - but}
        self._woken_at = time.monotonic()

    @property
    def pids(self) -> list[int]:
        return sorted(pid for pid, _ in self._sleeps)

    def have_settled(self) -> bool:
        """Look at them again. Return True if each has ended, or waits for something else."""
        # Later processes do not count, since on a busy machine some process is always exiting.
        left = self._sleeps.keys() & _killed_or_exiting()
        sleeps = {each: procfs.sleeps_of(each[0]) for each in left}
        has_any_woken = sleeps != self._sleeps or None in sleeps.values()
        self._sleeps = sleeps
        if left and has_any_woken:
            self._woken_at = time.monotonic()
            return False
        return not left or time.monotonic() > self._woken_at + ASLEEP_SECONDS


def _killed_or_exiting() -> set[tuple[int, int]]:
    """Return the PID and the start time of each such process."""
    return {
        (each.pid, each.started)
        for each in procfs.all_processes()
        if not each.has_ended
        and (each.exits or (each.hangs and signal.SIGKILL in procfs.pending_signals(each.pid)))
    }


def _destroy_a_socket() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=1),
    ):
        [connection] = tcp_sockets.connections_to(*listener.getsockname())
        tcp_sockets.destroy(connection)

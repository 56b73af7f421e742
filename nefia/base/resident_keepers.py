"""Keepers that run one command after the other, for a worker with many short commands.

An ordinary `keeper` costs two forks of Python, which take ten times as long as `true` itself. A
*resident* keeper is forked once. It starts each command with posix_spawn, which copies nothing.

It gets its next command only once it has no descendant left, so the processes below it are still
exactly those of one command. It says so by closing that command's pipe for reports. If a process is
meant to stay, the keeper is killed like any other, and the next command gets a new one.

As in `keeper`, the code that runs after the fork may not log, import or take a lock.
"""

import marshal
import os
import signal
import socket
import struct
import subprocess
import threading
from collections.abc import Mapping, Sequence
from typing import NoReturn, Self

from nefia.base import keeper
from nefia.base.linux import spawn_session

_SIZE = struct.Struct("Q")
_DESCRIPTORS = struct.Struct("3i")
"""A request has the command's input, its output, and the pipe for the reports."""
_ALL_SIGNALS = signal.valid_signals()


class ResidentKeeper:
    """One such process. Raises OSError."""

    def __init__(self) -> None:
        parent = os.getpid()
        self._requests, its_end = socket.socketpair()
        try:
            # Nothing is executed. Unlike `os.fork`, this does not warn of the other threads.
            self._process = subprocess.Popen(
                [keeper.TITLE],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
                preexec_fn=lambda: _serve(its_end, parent),
            )
        except BaseException:
            self._requests.close()
            raise
        finally:
            its_end.close()
        self.pid = self._process.pid

    def start(
        self, argv: Sequence[str], environment: Mapping[str, str], descriptors: Sequence[int]
    ) -> None:
        """Ask it to run a command. Its first report is the PID, or else a negated errno."""
        request = marshal.dumps((list(argv), dict(environment)))
        socket.send_fds(self._requests, [_SIZE.pack(len(request))], descriptors)
        self._requests.sendall(request)

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        """End the keeper alone. Its descendants live on."""
        self._process.kill()
        self._process.wait()
        self._requests.close()


class ResidentKeepers:
    """The idle keepers of a process, which it keeps within a `with` block. Threads share it."""

    def __init__(self) -> None:
        self._idle: list[ResidentKeeper] = []
        self._is_open = False
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        self._is_open = True
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._is_open = False
            while self._idle:
                self._idle.pop().kill()

    def take(self) -> ResidentKeeper:
        """Return a keeper without descendants, for `give_back` or its `kill`. Raises OSError."""
        with self._lock:
            while self._idle:
                idle = self._idle.pop()
                if not idle.has_ended:
                    return idle
                idle.kill()
        return ResidentKeeper()

    def give_back(self, resident: ResidentKeeper) -> None:
        with self._lock:
            if self._is_open:
                self._idle.append(resident)
                return
        resident.kill()


def _serve(requests: socket.socket, parent: int) -> NoReturn:
    """Be a keeper until the parent closes its end of `requests`, or dies."""
    try:
        blocked = keeper.become_keeper()
        keeper.settle(own={0, 1, 2, requests.fileno()})
        room = socket.CMSG_LEN(_DESCRIPTORS.size)
        while True:
            # `socket.recv_fds` would import a module.
            size, ancillary, _, _ = requests.recvmsg(_SIZE.size, room, socket.MSG_CMSG_CLOEXEC)
            if not size:
                break
            [(_, _, descriptors)] = ancillary
            request = requests.recv(_SIZE.unpack(size)[0], socket.MSG_WAITALL)
            argv, environment = marshal.loads(request)
            _run(argv, environment, _DESCRIPTORS.unpack(descriptors), blocked, parent)
    finally:
        os._exit(0)


def _run(
    argv: list[str],
    environment: dict[str, str],
    descriptors: tuple[int, ...],
    blocked: set[int],
    parent: int,
) -> None:
    stdin, output, reports = descriptors
    # A pending signal says that the command was signalled too (`CommandRunner.was_signalled`).
    while signal.sigtimedwait(_ALL_SIGNALS, 0):
        pass
    try:
        pid = spawn_session(argv, environment, (stdin, output, output), blocked)
    except OSError as error:
        pid = -(error.errno or 1)
    os.close(stdin)
    os.close(output)
    keeper.report(reports, pid)
    keeper.await_descendants(pid, reports, parent)
    os.close(reports)

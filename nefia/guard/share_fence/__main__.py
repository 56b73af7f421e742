"""Start a share fence, which serves one daemon after another, and exits once it is not needed.

    python -m nefia.guard.share_fence NAME

The daemon starts it (`services.shares.fence_client`).
"""

import fcntl
import os
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress

import msgspec
import trio

from nefia.base.errors import EXIT_USAGE
from nefia.base.protection import avoid_oom_killer, lock_loaded_code
from nefia.guard.logger import GuardLog
from nefia.guard.share_fence import protocol
from nefia.guard.share_fence.fence import ShareFence
from nefia.guard.share_fence.protocol import STATUS_SECONDS, Answer, FromFence
from nefia.linux.syscalls import raise_priority

FIRST_DAEMON_SECONDS = 30.0
"""How long a new fence that holds nothing waits for its daemon."""
LOOK_SECONDS = 0.1
"""The pause between two looks at whether it may exit."""


class Process:
    def __init__(self, name: str, listener: socket.socket) -> None:
        self._listener = listener
        self._daemon: socket.socket | None = None
        self._fence = ShareFence(name, GuardLog(os.environ), self._answer)
        self._exit_after = trio.current_time() + FIRST_DAEMON_SECONDS
        self._is_told_to_end = False

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fence.run)
            nursery.start_soon(self._serve_daemons)
            nursery.start_soon(self._report)
            nursery.start_soon(self._note_signals)
            while not self._may_exit():
                if self._is_told_to_end and self._daemon is None:
                    self._fence.doom("the share fence was told to end")
                await trio.sleep(LOOK_SECONDS)
            nursery.cancel_scope.cancel()

    def _may_exit(self) -> bool:
        """It never leaves a gate behind, and never takes one from a running service."""
        is_unused = self._daemon is None and trio.current_time() >= self._exit_after
        return self._fence.is_idle and (is_unused or self._is_told_to_end)

    async def _note_signals(self) -> None:
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            async for _ in signals:
                self._is_told_to_end = True

    async def _serve_daemons(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._listener)
            with suppress(OSError, msgspec.MsgspecError), self._listener.accept()[0] as daemon:
                daemon.setblocking(False)
                self._daemon = daemon
                self._exit_after = 0.0
                self._send(self._fence.status)
                await self._serve(daemon)
            self._daemon = None
            self._fence.forget_requests()

    async def _serve(self, daemon: socket.socket) -> None:
        while True:
            await trio.lowlevel.wait_readable(daemon)
            try:
                data = daemon.recv(protocol.MAX_MESSAGE_BYTES)
            except ConnectionResetError:
                continue  # It has left a status unread. Its own last messages are still to come.
            if not data:
                return
            self._fence.take(protocol.to_fence.decode(data))

    async def _report(self) -> None:
        while True:
            await trio.sleep(STATUS_SECONDS)
            self._send(self._fence.status)

    def _answer(self, answer: Answer) -> None:
        self._send(self._fence.status)
        self._send(answer)

    def _send(self, message: FromFence) -> None:
        if self._daemon is not None:
            with suppress(OSError):  # It is frozen or gone. Its requests have time limits.
                self._daemon.send(protocol.encode(message))


def main(arguments: Sequence[str]) -> int:
    """Run the fence, and return its exit code."""
    if len(arguments) != 1:
        sys.stderr.write(__doc__)
        return EXIT_USAGE
    [name] = arguments
    os.umask(0o077)
    protocol.DIRECTORY.mkdir(exist_ok=True)
    path = protocol.socket_of(name)
    with path.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return 0  # This daemon has a fence already.
        avoid_oom_killer()
        lock_loaded_code()
        with suppress(OSError):
            raise_priority()
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(str(path))
            listener.listen(1)
            trio.run(_run, name, listener)
        path.unlink()
    return 0


async def _run(name: str, listener: socket.socket) -> None:
    await Process(name, listener).run()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

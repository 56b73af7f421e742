"""Runs the real `nefia` command against a simulated cluster.

The command blocks, so it gets a thread. That thread and the event loop take turns: whenever the
command would sleep or use a socket, it hands the wait to the task that has started it. So a run
stays deterministic, and simulated time passes only while the command waits.
"""

from __future__ import annotations

import io
import json
import math
import os
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from contextvars import copy_context
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio
from attrs import frozen

from nefia.base.errors import NoDaemon, PeerUnreachable
from nefia.cli.root import root
from tests.simulation.daemon_journal import NODE
from tests.simulation.tls_world import TlsWorld

Wait = Callable[[], Awaitable[Any]]
CONNECT_SECONDS = 5.0


@frozen
class Ended:
    code: int
    stdout: str
    stderr: str


class _Command(threading.Thread):
    def __init__(self, arguments: list[str]) -> None:
        super().__init__(daemon=True)
        self.stdout, self.stderr = io.StringIO(), io.StringIO()
        self._arguments, self._variables = arguments, copy_context()
        self._to_loop: SimpleQueue[Wait | BaseException] = SimpleQueue()
        self._to_command: SimpleQueue[Any] = SimpleQueue()

    def run(self) -> None:
        self._to_command.get()
        try:
            self._variables.run(root.main, self._arguments, prog_name="nefia")
        except BaseException as end:
            self._to_loop.put(end)

    def resume(self, outcome: object) -> Wait | BaseException:
        """Let the command run until it waits again, or ends with SystemExit or an error."""
        with redirect_stdout(self.stdout), redirect_stderr(self.stderr):
            self._to_command.put(outcome)
            return self._to_loop.get()

    def wait(self, wait: Wait) -> Any:
        self._to_loop.put(wait)
        if isinstance(outcome := self._to_command.get(), BaseException):
            raise outcome
        return outcome


def _wait(function: Callable[..., Awaitable[Any]], *arguments: Any, seconds: float | None) -> Any:
    """Block the current command on `function`. Raises OSError as a socket does."""

    async def limited() -> Any:
        with trio.move_on_after(math.inf if seconds is None else seconds):
            try:
                return await function(*arguments)
            except trio.BrokenResourceError:
                return ConnectionResetError()
            except OSError as error:
                return error
        return TimeoutError()

    return threading.current_thread().wait(limited)


class _Socket:
    """The blocking socket of a command, with only the methods that commands use."""

    seconds: float | None = CONNECT_SECONDS

    def settimeout(self, seconds: float | None) -> None:
        self.seconds = seconds

    def close(self) -> None:
        pass


class _AdminSocket(_Socket):
    def __init__(self, world: TlsWorld, path: str) -> None:
        self._world, self._name = world, Path(path).parent.parent.name
        if self._name not in world.up:
            raise NoDaemon(f"no daemon answers at {path}")

    def sendall(self, line: bytes) -> None:
        self._request = json.loads(line)

    def recv(self, _: int) -> bytes:
        answer = _wait(self._world.serve, self._name, self._request, seconds=self.seconds)
        return answer.rstrip(b"\n") + b"\n"


class _JoinSocket(_Socket):
    def __init__(self, world: TlsWorld, address: str) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.stream = _wait(world.network.connect, NODE.get(), address, seconds=self.seconds)
        self._tls = trio.SSLStream(self.stream, context)

    def getpeercert(self, binary_form: bool) -> bytes:
        return self._tls.getpeercert(binary_form)

    def sendall(self, data: bytes) -> None:
        _wait(self._tls.send_all, data, seconds=self.seconds)

    def recv(self, size: int) -> bytes:
        return _wait(self._tls.receive_some, size, seconds=self.seconds)


class Shell:
    def __init__(self, world: TlsWorld) -> None:
        self._world = world
        self._now = 0.0
        """The simulated time, which a command's thread cannot ask Trio for."""

    async def run(self, name: str, *arguments: str, directory: Path | None = None) -> Ended:
        """Run a command on a machine. Cancelling it is like Ctrl-C."""
        world = self._world
        directory = directory or world.machines[name].directory
        places = ["--config", f"{directory}/etc/nefia.yaml", "--state-dir", f"{directory}/state"]
        token = NODE.set(name)
        command = _Command([*places, *arguments])
        NODE.reset(token)
        command.start()
        step = self._resume(command, None)
        try:
            while not isinstance(step, BaseException):
                step = self._resume(command, await step())
        finally:
            while not isinstance(step, BaseException):
                step = self._resume(command, KeyboardInterrupt())
        if not isinstance(step, SystemExit):
            raise step
        ended = Ended(step.code, command.stdout.getvalue(), command.stderr.getvalue())
        what = " ".join(arguments[:2])
        error = ended.stderr.partition("error: ")[2]
        world.journal.record("op", f"{name} {what}: {' '.join(error.split()) or 'done'}")
        world.journal.count(f"{what}: {error.partition(':')[0] or 'done'}")
        return ended

    def _resume(self, command: _Command, outcome: object) -> Wait | BaseException:
        self._now = trio.current_time()
        with patch("trio.current_time", lambda: self._now):
            return command.resume(outcome)

    @contextmanager
    def _connect_to_join(self, address: str) -> Iterator[_JoinSocket]:
        try:
            socket = _JoinSocket(self._world, address)
            try:
                yield socket
            finally:
                socket.stream.close()
        except (OSError, ValueError) as error:
            raise PeerUnreachable(f"{address}: {error!r}") from None

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Give commands the simulated time and sockets."""

        def for_commands(real: Callable[..., Any], simulated: Callable[..., Any]) -> Any:
            def chosen(*arguments: Any) -> Any:
                is_command = isinstance(threading.current_thread(), _Command)
                return (simulated if is_command else real)(*arguments)

            return chosen

        world = self._world
        replaced = {
            "time.time": for_commands(time.time, lambda: world.utc().timestamp()),
            "time.monotonic": for_commands(time.monotonic, lambda: self._now),
            "time.sleep": for_commands(time.sleep, partial(_wait, trio.sleep, seconds=None)),
            "nefia.cli.rotate_ca.datetime": world.datetime,
            "nefia.cli.config.os": SimpleNamespace(**vars(os) | {"geteuid": lambda: 0}),
            "nefia.admin.client.connect": partial(_AdminSocket, world),
            "nefia.cli.cluster.join_client._connect": self._connect_to_join,
        }
        with ExitStack() as stack:
            for target, replacement in replaced.items():
                stack.enter_context(patch(target, replacement))
            yield

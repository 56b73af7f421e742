"""The daemon's client of its share fence (`guard.share_fence`). It starts one when it needs one."""

import math
import os
import socket
import subprocess
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

import msgspec
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.protection import OOM_SCORE
from nefia.base.system import module_command
from nefia.config.units import BOOTED
from nefia.guard.ipc import Share
from nefia.guard.kinds.systemd import own_unit
from nefia.guard.processes import guard_mark
from nefia.guard.sandbox import GUARD_UNIT
from nefia.guard.share_fence import protocol
from nefia.guard.share_fence.gate import has_gate, remove_gate
from nefia.guard.share_fence.protocol import (
    Answer,
    Hold,
    Leave,
    Probe,
    Release,
    Renew,
    Request,
    Seen,
    Status,
    ToFence,
    View,
)

START_SECONDS = 8.0
"""If a fence does not listen by then, another is started. A slow machine gets its gate too."""
START_ATTEMPTS = 3
"""systemd answers nothing for a moment while it is updated."""
CONNECT_SECONDS = 0.02
RESTART_SECONDS = 1.0
"""The pause after a fence that could not be started, if it has to take over another's gate."""
ANSWER_SECONDS = 20.0
SILENT_SECONDS = 10 * protocol.STATUS_SECONDS
"""A fence that says nothing for this long is frozen, and so is its gate."""
EXIT_SECONDS = 30.0
"""How long a daemon that exits waits for the discard. The fence goes on with it afterwards."""
CAPABILITIES = "CAP_SYS_ADMIN CAP_NET_ADMIN CAP_NET_RAW CAP_DAC_OVERRIDE CAP_SYS_NICE CAP_IPC_LOCK"


class FenceClient:
    """`run` has to run. It calls `on_left` with the shares that each new connection finds held.

    With a `suffix`, it has another fence than the daemon of that directory.
    """

    def __init__(self, state_dir: Path, clock: NodeClock, *, suffix: str = "") -> None:
        self._suffix = suffix
        self._state_dir = state_dir
        self._clock = clock
        self._name = ""
        self._socket: socket.socket | None = None
        self._status = Status()
        self._heard_at = -math.inf
        self._latest: dict[type, Seen | Renew] = {}
        """The last message of each kind, which a new fence has to get first."""
        self._seqs = count(1)
        self._answers: dict[int, Answer | None] = {}
        self._start_error: OSError | None = None
        self._is_wanted = trio.Event()
        self._changed = trio.Event()

    # What the node knows.

    def seen(self, view: View) -> None:
        if self._latest.get(Seen) != Seen(view):
            self._tell(Seen(view))

    def renew(self, view: View, end: float) -> None:
        """See `Renew`. It never waits."""
        self._tell(Renew(view, end))

    def _tell(self, message: Seen | Renew) -> None:
        self._latest.pop(type(message), None)
        self._latest[type(message)] = message
        self._send(message)

    # Requests.

    async def hold(self, share: Share) -> Answer:
        return await self._ask(lambda seq: Hold(seq, share))

    async def probe(self, share: Share) -> Answer:
        return await self._ask(lambda seq: Probe(seq, share))

    async def release(self, share: Share) -> str:
        """Return the error, or "". A `Hold` that was cancelled may still wait for its turn."""
        if self._socket is None and share not in self._status.held:
            return ""
        answer = await self._ask(lambda seq: Release(seq, share))
        return answer.error or answer.unfit

    async def _ask(self, make: Callable[[int], Request]) -> Answer:
        seq = next(self._seqs)
        self._answers[seq] = None
        try:
            with self._clock.deadline_scope(self._clock.now() + ANSWER_SECONDS):
                if self._socket is None and (error := await self._await_fence()):
                    reason = f"its fence cannot be started: {error}"
                    # Beside an earlier fence's gate, a service cannot do without.
                    if self._status.held or isinstance(error, TimeoutError):
                        return Answer(seq, reason)
                    return Answer(seq, unfit=reason)
                self._send(make(seq))
                while (answer := self._answers[seq]) is None and self._socket is not None:
                    await self._changed.wait()
                return answer or Answer(seq, "the share fence has ended")
            return Answer(seq, f"the share fence has not answered within {ANSWER_SECONDS:g} s")
        finally:
            del self._answers[seq]

    async def _await_fence(self) -> OSError | None:
        """Return why there is no fence, or None."""
        self._start_error = None
        self._is_wanted.set()
        while self._socket is None and not self._start_error:
            await self._changed.wait()
        return self._start_error

    @property
    def held(self) -> tuple[Share, ...]:
        return self._status.held

    @property
    def failure(self) -> str:
        """Why the writes behind the gate could not be discarded, or ""."""
        return self._status.failure

    @property
    def is_silent(self) -> bool:
        """True if there is a gate that no fence looks after."""
        return bool(self.held) and self._clock.now() > self._heard_at + SILENT_SECONDS

    # The connection.

    async def run(self, on_left: Callable[[Iterable[Share]], None]) -> None:
        """Keep a fence while one is needed, until cancelled. Then have it leave no gate."""
        while True:
            if not await trio.to_thread.run_sync(self._look_for_leftovers, abandon_on_cancel=True):
                self._status = Status()
                await self._is_wanted.wait()
            try:
                connection = await self._connect()
            except OSError as error:
                self._start_error = error
                self._is_wanted = trio.Event()
                self._notify()
                await sleep(self._clock, RESTART_SECONDS)
            else:
                with connection:
                    await self._use(connection, on_left)

    def _look_for_leftovers(self) -> bool:
        """Return True if an earlier daemon's fence holds a share. Blocks."""
        with suppress(OSError):
            self._name = self._name or guard_mark(self._state_dir).replace(":", "-") + self._suffix
            if protocol.record_of(self._name).exists():
                return True
            if has_gate(self._name):  # A saved ruleset has brought it back at a boot.
                remove_gate(self._name)
        return False

    async def _connect(self) -> socket.socket:
        """Raises OSError."""
        if os.geteuid() != 0:
            raise PermissionError("nefia does not run as root")
        protocol.DIRECTORY.mkdir(mode=0o700, exist_ok=True)
        if connection := self._dial():
            return connection
        with self._clock.deadline_scope(self._clock.now() + START_SECONDS):
            await self._start()
            while not (connection := self._dial()):
                await sleep(self._clock, CONNECT_SECONDS)
            return connection
        raise TimeoutError(f"it does not listen after {START_SECONDS:g} s")

    async def _start(self) -> None:
        """Raises OSError."""
        for _ in range(START_ATTEMPTS):
            argv = _command(self._name)
            done = await trio.run_process(
                argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False
            )
            if done.returncode == 0:
                return
            await sleep(self._clock, RESTART_SECONDS)
        raise OSError(f"{_command(self._name)[0]} has failed")

    def _dial(self) -> socket.socket | None:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        if connection.connect_ex(str(protocol.socket_of(self._name))):
            connection.close()
            return None
        return connection

    async def _use(
        self, connection: socket.socket, on_left: Callable[[Iterable[Share]], None]
    ) -> None:
        self._socket = connection
        self._is_wanted = trio.Event()
        self._heard_at = self._clock.now()
        for message in self._latest.values():
            self._send(message)
        self._notify()
        try:
            if await self._receive(connection):
                on_left(self._status.held)
                while await self._receive(connection):
                    pass
        except trio.Cancelled:
            await self._leave(connection)
            raise
        finally:
            self._socket = None
            self._notify()

    async def _leave(self, connection: socket.socket) -> None:
        self._send(Leave())
        with self._clock.deadline_scope(self._clock.now() + EXIT_SECONDS) as scope:
            scope.shield = True
            while self.held and not self.failure and await self._receive(connection):
                pass

    async def _receive(self, connection: socket.socket) -> bool:
        """Take one message. Return False at the end of the connection."""
        await trio.lowlevel.wait_readable(connection)
        try:
            message = protocol.from_fence.decode(connection.recv(protocol.MAX_MESSAGE_BYTES))
        except OSError, msgspec.MsgspecError:
            return False
        self._heard_at = self._clock.now()
        if isinstance(message, Status):
            self._status = message
        elif message.seq in self._answers:
            self._answers[message.seq] = message
            self._notify()
        return True

    def _send(self, message: ToFence) -> None:
        """A fence that misses a renewal shuts its gate, and the next renewal has the view too."""
        if self._socket is not None:
            with suppress(OSError):
                self._socket.send(protocol.encode(message))

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


def _command(name: str) -> list[str]:
    """Return a command that starts a fence outside the daemon's sandbox, cgroup and session."""
    fence = [*module_command("nefia.guard.share_fence"), name]
    if not BOOTED.is_dir():
        return ["setsid", "--fork", *fence]
    properties = (
        "Description=nefia, keeps an old leader's writes away from NFS",
        # At a shutdown it stops after the switchover, and before the shares are unmounted.
        f"Before={GUARD_UNIT} {own_unit()}",
        "After=network-online.target remote-fs.target",
        f"CapabilityBoundingSet={CAPABILITIES}",
        "NoNewPrivileges=yes",
        "CPUWeight=1000",
        f"OOMScoreAdjust={OOM_SCORE}",
        "LimitMEMLOCK=infinity",
    )
    passed_on = (each for each in ("PYTHONPATH", "NEFIA_LOG") if each in os.environ)
    return [
        *("systemd-run", "--quiet", "--collect", "--no-ask-password", "--same-dir"),
        f"--unit=nefia-share-fence-{name}-{os.urandom(2).hex()}",
        *(f"--property={each}" for each in properties),
        *(f"--setenv={each}={os.environ[each]}" for each in passed_on),
        *fence,
    ]

"""Runs check commands through the `helper` process, and gets a result even if a command hangs."""

import json
import subprocess
from collections.abc import Mapping, Sequence
from itertools import count

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.system import module_command
from nefia.node.replication.promise import Promise
from nefia.services.checks.helper import READY, CheckRequest

GRACE_SECONDS = 1.0
"""The helper may answer this much later than a check's own time limit."""
START_SECONDS = 10.0
"""The time limit for the helper's start, which does not count towards a check's timeout."""
EXIT_SECONDS = 0.5
"""The time that the helper gets to kill its checks and exit."""
ATTEMPTS = 2
"""A lost helper says nothing about a service, so the check is repeated with the next helper."""
RETRY_SECONDS = 0.5

_log = structlog.get_logger("nefia.services")


class Checks:
    """The helper's client. Start `run` in a nursery; the first check starts the helper."""

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._seqs = count(READY + 1)
        self._waiting: dict[int, Promise[str | None]] = {}
        self._unsent: list[bytes] = []
        self._wanted = trio.Event()
        self._ready = trio.Event()
        """Set while a helper accepts requests."""
        self._helper = trio.CancelScope()
        """Cancelling this abandons the current helper."""

    async def ask(
        self,
        key: str,
        argv: Sequence[str],
        timeout: float,
        environment: Mapping[str, str],
        *,
        user: str | None = None,
        group: str | None = None,
        masked: Sequence[tuple[str, str]] = (),
        directory: str | None = None,
        env_file: str | None = None,
    ) -> str:
        """Run a command, and return its error, or "" if it exited with 0.

        This takes little longer than `timeout`, unless a helper has to be started.
        """
        request: CheckRequest = {
            "seq": next(self._seqs),
            "key": key,
            "argv": argv,
            "timeout": timeout,
            "environment": environment,
            "user": user,
            "group": group,
            "masked": masked,
            "directory": directory,
            "env_file": env_file,
        }
        for _ in range(ATTEMPTS):
            if (result := await self._attempt(request)) is not None:
                return result
        return f"{argv[0]} has no result: the process that runs checks does not answer"

    async def _attempt(self, request: CheckRequest) -> str | None:
        """Ask the current helper. Return None if it is lost."""
        self._wanted.set()
        with self._clock.deadline_scope(self._clock.now() + START_SECONDS) as timeout_scope:
            while not self._ready.is_set():
                await self._ready.wait()
            seconds = request["timeout"] + GRACE_SECONDS
            self._clock.move_deadline(timeout_scope, self._clock.now() + seconds)
            self._unsent.append(json.dumps(request).encode() + b"\n")
            self._wanted.set()
            promise = self._waiting[request["seq"]] = Promise[str | None]()
            try:
                return await promise.wait()
            finally:
                self._waiting.pop(request["seq"], None)
        self._abandon_helper()
        return None

    def _abandon_helper(self) -> None:
        self._helper.cancel()
        if self._ready.is_set():
            self._ready = trio.Event()
        self._unsent.clear()
        while self._waiting:
            self._waiting.popitem()[1].settle(None)

    async def run(self) -> None:
        """Keep a helper running from the first check on, until cancelled."""
        await self._wanted.wait()
        while True:
            try:
                await self._run_one()
            except OSError as error:
                _log.error("checks_cannot_run", reason=str(error))
            await sleep(self._clock, RETRY_SECONDS)

    async def _run_one(self) -> None:
        """Run one helper until it has gone. Raises OSError if it cannot start."""
        argv = module_command("nefia.services.checks.helper")
        helper = await trio.lowlevel.open_process(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        )
        try:
            async with trio.open_nursery() as nursery:
                self._helper = nursery.cancel_scope
                nursery.start_soon(self._write, helper)
                await self._read(helper)
                nursery.cancel_scope.cancel()
        finally:
            self._abandon_helper()
            with trio.CancelScope(shield=True):
                await self._await_exit(helper)
        _log.warning("check_helper_lost", then="another is started")

    async def _await_exit(self, helper: trio.Process) -> None:
        """Let the helper exit before killing it, or its checks would be left behind."""
        for stream in (helper.stdin, helper.stdout):
            if stream is not None:
                await stream.aclose()
        with self._clock.deadline_scope(self._clock.now() + EXIT_SECONDS):
            await helper.wait()
        helper.kill()
        with self._clock.deadline_scope(self._clock.now() + EXIT_SECONDS):
            await helper.wait()

    async def _write(self, helper: trio.Process) -> None:
        assert helper.stdin is not None
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            lines, self._unsent = self._unsent, []
            try:
                await helper.stdin.send_all(b"".join(lines))
            except trio.BrokenResourceError:
                return

    async def _read(self, helper: trio.Process) -> None:
        assert helper.stdout is not None
        rest = b""
        async for chunk in helper.stdout:
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                seq, error = json.loads(line)
                if seq == READY:
                    self._ready.set()
                elif promise := self._waiting.pop(seq, None):
                    promise.settle(error)

"""Keeps the fault of a planned stop that has failed, or had to kill.

Such a stop is often the daemon's last act, as in `systemctl restart nefia`. So the fault is written
to the state directory, and the next daemon reports it.
"""

import math
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.stops import StopFailed
from nefia.base.atomic_files import write_atomically
from nefia.base.clock import NodeClock
from nefia.base.text import printable

FILE_NAME = "failed-stops.json"
REPORTED_SECONDS = 600.0
"""A standby may not stop the service again for months, so the fault has to end by itself."""
LAST_WRITE_SECONDS = 2.0
"""How long the daemon's exit waits for a disk that hangs."""
MAX_ERROR_CHARACTERS = 200

_log = structlog.get_logger("nefia.services")


class FailedStops:
    """The services whose last planned stop on this node has failed. `run` keeps the file."""

    def __init__(self, state_dir: Path, clock: NodeClock) -> None:
        self._path = state_dir / FILE_NAME
        self._clock = clock
        self._errors: dict[str, str] = {}
        self._ends: dict[str, float] = {}
        """The time until which each error is reported."""
        self._stored: dict[str, str] = {}
        self._changed = trio.Event()
        self._threads = trio.CapacityLimiter(1)

    def add(self, service: str, error: str) -> None:
        _log.error("stop_failed", service=service, error=error)
        self._report(service, printable(error, MAX_ERROR_CHARACTERS))

    def _report(self, service: str, error: str) -> None:
        self._errors[service] = error
        self._ends[service] = self._clock.now() + REPORTED_SECONDS
        self._changed.set()

    def forget(self, service: str) -> None:
        if service in self._errors:
            del self._errors[service]
            del self._ends[service]
            self._changed.set()

    def remarks(self) -> list[Remark]:
        return [StopFailed(service, error) for service, error in self._errors.items()]

    async def run(self) -> None:
        """Report what an earlier daemon has left, and write each change until cancelled."""
        self._stored = await trio.to_thread.run_sync(_read, self._path, abandon_on_cancel=True)
        for service, error in self._stored.items():
            self._report(service, error)
        try:
            while True:
                for service in [it for it, end in self._ends.items() if end <= self._clock.now()]:
                    self.forget(service)
                self._changed = trio.Event()
                await self._store()
                with self._clock.deadline_scope(min(self._ends.values(), default=math.inf)):
                    await self._changed.wait()
        finally:
            with self._clock.deadline_scope(self._clock.now() + LAST_WRITE_SECONDS) as last:
                last.shield = True
                await self._store()

    async def _store(self) -> None:
        errors = dict(self._errors)
        if errors == self._stored:
            return
        write = partial(_write, self._path, errors)
        try:
            await trio.to_thread.run_sync(write, abandon_on_cancel=True, limiter=self._threads)
        except OSError as error:
            _log.warning("failed_stops_not_recorded", reason=str(error))
        else:
            self._stored = errors


def _read(path: Path) -> dict[str, str]:
    with suppress(OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return msgspec.json.decode(path.read_bytes(), type=dict[str, str])
    return {}


def _write(path: Path, errors: dict[str, str]) -> None:
    if errors:
        write_atomically(path, msgspec.json.encode(errors), 0o600)
    else:
        path.unlink(missing_ok=True)

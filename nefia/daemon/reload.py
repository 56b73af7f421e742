"""What a SIGHUP takes up of nefia.yaml, and what it does not: that is said until it is mended."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping

import structlog
import trio
from attrs import evolve, frozen

from nefia.base.errors import NefiaError
from nefia.config import EXTERNAL_KINDS, Config, load
from nefia.config.diff import differing, listed
from nefia.config.schema.keys import values_of
from nefia.node.monitors.config_drift import DriftMonitor
from nefia.node.settings import config_digests, file_digests

TAKEN_UP = ("services", "priority", "state_limit")
"""The keys that need no restart. Files that others name, as certificates, are read anew too."""
FILES_SECONDS = 5.0

_log = structlog.get_logger("nefia.daemon")


@frozen
class Reloaded:
    """`config`: as before, with what was taken up. `alike`: see `node.settings`."""

    config: Config
    alike: Mapping[str, str]


class Reloader:
    """`warning` is for the status; empty if the file is sound and all of it in force."""

    def __init__(self) -> None:
        self.warning = ""

    async def read(self, running: Config, *, has_guard: bool) -> Reloaded | None:
        """The file again, checked as a whole; None, and nothing is to change, if it is faulty."""
        try:
            # In a thread: it takes longer than the lease, for a large file or on a hung disk.
            reloaded, waiting = await trio.to_thread.run_sync(
                _read, running, has_guard, abandon_on_cancel=True
            )
        except NefiaError as error:
            first, *more = error.message.splitlines()
            others = f" and {len(more)} more" if more else ""
            self.warning = (
                f"the last reload changed nothing, since nefia.yaml is faulty: {first}{others}; "
                "see nefia config check, mend it, and reload again"
            )
            _log.error("configuration_not_reloaded", error=error.message)
            return None
        self.warning = ""
        if waiting:
            self.warning = (
                f"{listed(waiting)} changed in nefia.yaml, and will be in force once the daemon is "
                "restarted"
            )
            _log.warning("restart_needed", keys=waiting)
        return reloaded


async def watch_files(config: Callable[[], Config], drift_monitor: DriftMonitor) -> None:
    """For ever. The next start of a service takes its files as they are, reloaded or not."""
    while True:
        await trio.sleep(FILES_SECONDS)
        if config().services:
            found = await trio.to_thread.run_sync(file_digests, config(), abandon_on_cancel=True)
            drift_monitor.update_files(found)


def _read(running: Config, has_guard: bool) -> tuple[Reloaded, list[str]]:
    """And which keys wait for a restart. Raises NefiaError."""
    assert running.path is not None
    found = load(
        running.path,
        state_dir=str(running.state_dir),
        environ=os.environ,
        is_root=os.geteuid() == 0,
    )
    config = evolve(running, **{key: getattr(found, key) for key in TAKEN_UP})
    if not has_guard and any(each.kind in EXTERNAL_KINDS for each in found.services):
        config = evolve(config, services=running.services)  # a guard comes only with a start
    waiting = differing(dict(values_of(config)), dict(values_of(found)))
    return Reloaded(config, config_digests(config)), waiting

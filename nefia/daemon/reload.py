"""Reloads nefia.yaml on SIGHUP. The status warns for as long as a change is not in force."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

import structlog
import trio
from attrs import evolve, frozen

from nefia.admin.actions.action import performs
from nefia.api.pushes import ReloadCheck, ReloadChecked
from nefia.api.remarks.daemon import ReloadFailed, ReloadNeedsRestart, RestartNeeded
from nefia.api.remarks.remark import StatusWarning
from nefia.base.errors import Conflict, NefiaError
from nefia.base.threads import in_thread
from nefia.config import Config, ServiceConfig, load
from nefia.config.diff import differing
from nefia.config.schema.keys import values_of
from nefia.config.service_files import files_in_keys
from nefia.config.validation.cluster import why_restart_needed
from nefia.node.leader_services import LeaderServices
from nefia.node.monitors.applied_files import save_applied
from nefia.node.monitors.config_drift import DriftMonitor
from nefia.node.node import ChangeCheck
from nefia.node.settings import config_digests, file_digests, file_keys
from nefia.services.slow_imports import import_slow_modules

RELOADABLE_KEYS = ("services", "priority", "state_limit", "ignore_warnings", "worker_socket")
"""The keys that need no restart. Files that other keys name, such as certificates, are reloaded
too."""
FILES_SECONDS = 5.0

_log = structlog.get_logger("nefia.daemon")


@frozen
class Reloaded:
    """The running configuration with the reloadable keys replaced, and the digests of the settings
    that must match on all nodes."""

    config: Config
    alike: Mapping[str, str]


class _NeedsRestart(Exception):
    """The file is valid, but its services do not suit the timeouts in force."""


class Reloader:
    """Reads the file. `warning` is None if the file is valid and all of it is in force.

    `load_code` imports what the new services need, in a thread.
    """

    def __init__(
        self, load_code: Callable[[Sequence[ServiceConfig]], None] = lambda services: None
    ) -> None:
        self._load_code = load_code
        self.warning: StatusWarning | None = None

    async def read(self, running: Config, check: ChangeCheck | None = None) -> Reloaded | None:
        """Read and validate the whole file. Return None if it is invalid or `check` refuses it, so
        that nothing changes.
        """
        try:
            # With a large file or a hung disk, this can take longer than the lease.
            reloaded, need_restart = await trio.to_thread.run_sync(
                _read, running, abandon_on_cancel=True
            )
            if check is not None:
                await check(running.services, reloaded.config.services, {})
            await in_thread(self._load_code, reloaded.config.services)
        except _NeedsRestart as error:
            self.warning = ReloadNeedsRestart(str(error))
            _log.error("configuration_not_reloaded", error=str(error))
            return None
        except NefiaError as error:
            self.warning = ReloadFailed(error.message.splitlines())
            _log.error("configuration_not_reloaded", error=error.message)
            return None
        self.warning = RestartNeeded(need_restart) if need_restart else None
        if need_restart:
            _log.warning("restart_needed", keys=need_restart)
        return reloaded


@frozen
class ReloadPreview:
    """Lets `config check`, and so `systemctl reload`, fail if the daemon would refuse a reload."""

    config: Callable[[], Config]
    check: ChangeCheck

    @performs(ReloadCheck)
    async def preview(self, request: ReloadCheck) -> ReloadChecked:
        running = self.config()
        own = await in_thread(os.path.realpath, running.path) if running.path else None
        if own != request.file:
            return ReloadChecked(is_own=False)
        found = await in_thread(_load_again, running)
        await self.check(running.services, found.services, {})
        return ReloadChecked(is_own=True)


async def reload_readers(
    running: LeaderServices, services: Sequence[ServiceConfig], paths: Collection[Path]
) -> None:
    """Reload the running services whose keys name one of these files."""
    names = {each.name for each in running.status() if each.state == "running"}
    for service in (each for each in services if each.name in names):
        if _names_any(service, paths):
            try:
                await running.reload(service.name)
            except NefiaError as error:
                _log.error("configuration_not_reloaded", error=error.message)


def _names_any(service: ServiceConfig, paths: Collection[Path]) -> bool:
    return any(Path(os.path.abspath(path)) in paths for path in files_in_keys([service]))


async def watch_files(config: Callable[[], Config], drift_monitor: DriftMonitor) -> None:
    """Check the services' files and the pinned operator key for drift until cancelled.

    A service reads its files at its next start, whether or not there was a reload.
    """
    saved: Mapping[str, str] | None = None
    while True:
        with trio.move_on_after(FILES_SECONDS):
            await drift_monitor.until_files_wanted()
        running = config()
        with drift_monitor.reading_files() as names:
            found, applied = await trio.to_thread.run_sync(
                _read_files, running, names, abandon_on_cancel=True
            )
            if config() is running:  # Otherwise a reload has brought newer digests.
                drift_monitor.update_files(found, applied)
        if (version := drift_monitor.applied_files()) != saved:
            await trio.to_thread.run_sync(
                save_applied, running.state_dir, version, abandon_on_cancel=True
            )
            saved = version


def _read_files(config: Config, names: Collection[str]) -> tuple[dict[str, str], set[str]]:
    return file_digests(config), file_keys(config, names)


def _load_again(running: Config) -> Config:
    assert running.path is not None
    state_dir = str(running.state_dir)
    return load(running.path, state_dir=state_dir, environ=os.environ, is_root=os.geteuid() == 0)


def _read(running: Config) -> tuple[Reloaded, list[str]]:
    """Return the new configuration, and the changed keys that need a restart.

    Raises NefiaError and `_NeedsRestart`.
    """
    from nefia.config.push.store import PushStore  # Imported late, to save memory.

    assert running.path is not None
    if PushStore(running.path).is_interrupted():
        raise Conflict(
            "a push has replaced only some of the files so far; the daemon reloads them when the "
            "push is complete"
        )
    found = _load_again(running)
    config = evolve(
        running, text=found.text, **{key: getattr(found, key) for key in RELOADABLE_KEYS}
    )
    if why := why_restart_needed(config):  # `load` has checked the file's timeouts.
        raise _NeedsRestart(why)
    # A first service of its kind needs a slow import, which would stall the leader's heartbeats.
    import_slow_modules(config.services)
    need_restart = differing(dict(values_of(config)), dict(values_of(found)))
    return Reloaded(config, config_digests(config)), need_restart

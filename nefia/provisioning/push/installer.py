"""Installs one version on this node, and stops the services that it concerns at the right moment.

Everything that can take long or fail comes first: the validation, and writing the files under
hidden names (`config.push.installation`). Only then do the services stop (`services.switch`). The
files are renamed, and the caller reloads.

Workers may need ten minutes for their jobs. Meanwhile this leader keeps the old version on purpose,
so it does not count as behind, and the standbys do not count as drifting from it.
"""

import os
from collections.abc import Awaitable, Callable

import structlog

from nefia.base import race
from nefia.base.errors import NefiaError
from nefia.config.push.installation import Installation
from nefia.config.push.store import Version
from nefia.config.service_graph import graph_of
from nefia.node.node import Node
from nefia.node.settings import script_digests
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push.bundles import Bundles
from nefia.services.guarded.external_service import STARTS
from nefia.services.tenure import TenureManager

REFUSAL_SECONDS = 600.0
"""The pause before a leader stops its services again for files that it could not rename."""
JOBS_SECONDS = 3.0
STOP_SECONDS = 20.0
"""How long the staged files wait for the workers' jobs, and for the stop of the other services.
After that they are discarded, and staged again later: systemd ends a writer after two minutes."""

_log = structlog.get_logger("nefia.push")


class Installer:
    """The installations of one running node. `on_wait` is called when one becomes lengthy."""

    def __init__(
        self, outside: Surroundings, bundles: Bundles, node: Node, on_wait: Callable[[], None]
    ) -> None:
        assert isinstance(node.services, TenureManager)
        self._switch = node.services.supervisor.switch
        self._node = node
        self._outside = outside
        self._on_disk = bundles.on_disk
        self._on_wait = on_wait
        self._is_lengthy = False
        self._refusals: dict[Version, NefiaError] = {}
        """The last version whose files could not be renamed after the services had stopped."""
        self._refused_at = 0.0

    @property
    def is_waiting(self) -> bool:
        """True while this leader keeps the old version for the sake of its running services."""
        return self._switch.is_waiting

    @property
    def is_waiting_long(self) -> bool:
        return self.is_waiting and self._is_lengthy

    async def install(
        self, installation: Installation, superseded: Callable[[], Awaitable[None]]
    ) -> bool:
        """Put the files in place. The services stay stopped until `release`. Raises NefiaError.

        Return False, with nothing changed, if `superseded` returns while the workers have jobs.
        """
        refusal = self._refusals.get(installation.version)
        is_recent = self._outside.clock.now() < self._refused_at + REFUSAL_SECONDS
        if refusal and is_recent and self._node.services.is_serving:
            raise refusal  # Each further attempt would stop the services again.
        self._is_lengthy = False
        await self._on_disk(installation.stage)
        try:
            if names := await self._restarting(installation):
                _log.info("push_stops", version=installation.version.number, services=sorted(names))
                self._node.drift_monitor.set_outdated(is_outdated=True)
            self._switch.begin(names)
            if not await self._finish_jobs(installation, superseded):
                self._call_off()
                return False
            await self._swap(installation, is_any_stopped=bool(names))
        except NefiaError as error:
            await self._on_disk(installation.discard)
            if error.changed is False:
                self._call_off()
            raise
        finally:
            installation.hang_up()
        return True

    def release(self) -> None:
        """Let the services start, once the new list of services is in force."""
        self._node.drift_monitor.set_outdated(is_outdated=False)
        self._switch.end()

    def _call_off(self) -> None:
        self._node.drift_monitor.set_outdated(is_outdated=False)
        self._switch.call_off()

    async def _restarting(self, installation: Installation) -> set[str]:
        if not self._node.services.is_serving:
            return set()
        users = await self._on_disk(_users, installation)
        return await self._switch.restarting(installation.services, users) if users else set()

    async def _finish_jobs(
        self, installation: Installation, superseded: Callable[[], Awaitable[None]]
    ) -> bool:
        with self._outside.move_on_after(JOBS_SECONDS):
            await self._switch.until_jobs_end()
            return True
        await self._begin_long_wait(installation)

        async def jobs_end() -> bool:
            await self._switch.until_jobs_end()
            return True

        async def another_comes() -> bool:
            await superseded()
            return False

        if not await race.first(jobs_end, another_comes):
            return False
        await self._on_disk(installation.stage)
        return True

    async def _swap(self, installation: Installation, *, is_any_stopped: bool) -> None:
        self._switch.stop()
        with self._outside.move_on_after(STOP_SECONDS) as patience:
            await self._switch.until_stopped()
        if patience.cancelled_caught:
            await self._begin_long_wait(installation)
            await self._switch.until_stopped()
        try:
            # A service may store a file until it has stopped, so the disk is looked at once more.
            is_outdated = is_any_stopped and not await self._on_disk(installation.is_up_to_date)
            if is_outdated or patience.cancelled_caught:
                await self._on_disk(installation.stage)
            await self._on_disk(installation.swap)
        except NefiaError as error:
            if is_any_stopped and error.changed is False:
                self._refusals = {installation.version: error}
                self._refused_at = self._outside.clock.now()
            raise

    async def _begin_long_wait(self, installation: Installation) -> None:
        await self._on_disk(installation.discard)
        self._is_lengthy = True
        self._on_wait()


def _users(installation: Installation) -> set[str]:
    """Return the services that use a file which the installation changes. Blocks."""
    running = installation.config
    changed = installation.changed
    users = {*installation.changed_sets}
    for services in (running.services, installation.services) if changed else ():
        users |= graph_of(services).using(changed)
    for service in running.services if installation.replaced else ():
        scripts = map(os.path.realpath, script_digests(service, STARTS))
        if not installation.replaced.isdisjoint(scripts):
            users.add(service.name)
    return users

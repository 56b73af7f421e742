"""Says when a hub's machine also forwards for its neighbours, because no firewall drops that.

That happens where the kernel refuses the table of `isolation`. The same look at the firewalls tells
a standby that one of them would block the hub's devices.
"""

from collections.abc import Sequence
from contextlib import suppress

import trio

from nefia.api.remarks import Notice
from nefia.api.remarks.forwarding import DockerFirewallOff, ForwardingUnfiltered
from nefia.api.remarks.gateways import GatewayWouldBeBlocked
from nefia.base.clock import NodeClock, tick
from nefia.base.container import is_container
from nefia.base.execute import Execute, execute
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.gateway import chains, firewalls, isolation
from nefia.hub.link import forwarding

POLL_SECONDS = 5.0
"""How often the sysctls are read, which takes no program."""
RECHECK_SECONDS = 60.0
"""The pause between looks at the firewalls, unless a sysctl changes. It also limits one look."""


class Exposure:
    """One node's notices. Forwarding stays on when the hub moves, so a standby has them too."""

    def __init__(self, clock: NodeClock, run: Execute = execute) -> None:
        self._clock = clock
        self._run = run
        self._gateways: list[WireguardConfig] = []
        self.notices: list[Notice] = []
        self.blocked: list[GatewayWouldBeBlocked] = []
        """These hold only where the tunnel does not run. Elsewhere its gateway knows better."""

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        tunnels = (each for each in services if isinstance(each, WireguardConfig))
        self._gateways = [each for each in tunnels if each.gateway]

    async def run(self) -> None:
        while True:
            versions = self._versions()
            gateways = self._gateways
            due = self._clock.now() + RECHECK_SECONDS
            self.notices = await self._find(versions, due) if versions else []
            self.blocked = await self._find_blocked(due) if gateways else []
            while self._clock.now() < due and versions == self._versions():
                await tick(self._clock, POLL_SECONDS)
                if gateways != self._gateways:
                    break

    def _versions(self) -> list[int]:
        """Return the IP versions that are forwarded, on a machine where that may be our doing."""
        if not (self._gateways or is_container()):
            return []
        return [each for each in (4, 6) if forwarding.is_on(each)]

    async def _find(self, versions: Sequence[int], deadline: float) -> list[Notice]:
        """A firewall that cannot be read may well drop, so it gets no notice."""
        notices: list[Notice] = []
        with self._clock.deadline_scope(deadline), suppress(OSError):
            present = await chains.of_others()
            for version in versions:
                default = await firewalls.default_of(version, present, self._run)
                if default.drops:
                    continue
                if version == 4 and default.has_docker:
                    notices.append(DockerFirewallOff(is_container()))
                elif await _lacks_isolation(version):
                    notices.append(ForwardingUnfiltered(version))
        return notices

    async def _find_blocked(self, deadline: float) -> list[GatewayWouldBeBlocked]:
        notices = []
        with self._clock.deadline_scope(deadline), suppress(OSError):
            present = await chains.of_others()
            for tunnel in self._gateways:
                closed = await firewalls.would_drop(tunnel.interface, present, self._run)
                notices += [
                    GatewayWouldBeBlocked(tunnel.name, each.firewall, each.command)
                    for each in closed
                ]
        return notices


async def _lacks_isolation(version: int) -> bool:
    return await trio.to_thread.run_sync(isolation.is_missing, version, abandon_on_cancel=True)

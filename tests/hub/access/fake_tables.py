"""A tunnel with access rules, whose tables only record what they are given."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import ServiceConfig
from nefia.hub.access import enforcer
from nefia.hub.access.restriction import Restriction
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.service import Tunnel
from nefia.services.interface import Tenure
from nefia.state.commands import AddTunnelPeerV4
from tests.hub.fake_tunnel import FakeStore, FakeTools
from tests.state.peers import key

GUEST = AddTunnelPeerV4("wg0", "guest", key("G"), ("10.77.0.20/32",), group="guests")


class Store(FakeStore):
    services: tuple[ServiceConfig, ...] = ()

    def configured(self):
        return self.services

    def registry(self) -> PeerRegistry:
        tunnels = self.driver.machine.tunnels
        records = {
            "profiles": tunnels.profiles.table.records,
            "access": tunnels.access.table.records,
        }
        return evolve(super().registry(), **records)


class Tables:
    """Notes each change among what wg and the guard are told."""

    def __init__(self, steps: list[str]) -> None:
        self._steps = steps
        self.refuses = self.is_in_force = False
        self.closed_ports = None

    def prepare(self, wanted: Restriction) -> None:
        pass

    def put(self, wanted: Restriction) -> None:
        if self.refuses:
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        self.is_in_force = True
        self._steps.append(f"nft {wanted.groups.get(GUEST.allowed_ips[0])}")

    def put_plain(self, ports: frozenset) -> None:
        if self.refuses:
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        self.is_in_force, self.closed_ports = False, ports

    def remove(self) -> None:
        self.closed_ports = None
        self.is_in_force = False

    close = remove


class Hub:
    def __init__(self, inner, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store, tools, clock = Store(), FakeTools(), TrioNodeClock()
        self.steps = tools.told = inner.calls
        self.tables = Tables(self.steps)
        monkeypatch.setattr(enforcer, "AccessTables", lambda _: self.tables)
        monkeypatch.setattr(enforcer, "layout_of", lambda _, wanted, ports: wanted or ports)
        monkeypatch.setattr(enforcer, "link_exists", lambda _: "start" in self.steps)
        monkeypatch.setattr(enforcer.Enforcer, "_follow_ruleset", staticmethod(trio.sleep_forever))
        self.ports = frozenset({("192.0.2.1", 9700)})
        self.enforcer = enforcer.Enforcer("wg0", clock, lambda: self.ports)
        self.tunnel = Tunnel(inner, self.store, clock, tools.run, enforcer=self.enforcer)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.enforcer.run)
            yield
            nursery.cancel_scope.cancel()

    async def start(self) -> None:
        await self.tunnel.start(Tenure("n1", "c", 1, "it was elected", {}))

    def warnings(self) -> list[str]:
        return [each.code for each in self.tunnel.status().remarks if each.level == "warning"]

    def place(self, text: str) -> int:
        return next(number for number, step in enumerate(self.steps) if text in step)

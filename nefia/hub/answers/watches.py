"""Checks every few seconds whether the clients of this node's tunnels get answers.

Each running tunnel has an nftables table that counts its clients' requests and the answers. A
*look* reads the table in a thread, and results in warnings for status. When a tunnel has stopped,
its table is removed.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial

import trio
from attrs import define, field

from nefia.api.remarks import Remark
from nefia.api.remarks import answers as shown
from nefia.base.clock import NodeClock, tick
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.answers.device_watch import DeviceWatch
from nefia.hub.answers.reader import Reader
from nefia.hub.answers.table import PREFIX, AnswerTable
from nefia.hub.answers.watch import Hub, Watch
from nefia.hub.link.device import link_exists
from nefia.hub.link.kept_table import interfaces_with_table
from nefia.hub.service import Tunnel
from nefia.linux.nftables import PREROUTING
from nefia.state.cluster.conditions import OpenCondition

POLL_SECONDS = 3.0
"""The same as other periodic tasks have, so that an idle daemon wakes no more often."""
SHUTDOWN_SECONDS = 3.0


@define
class _Run:
    """One run of a tunnel, from its start to its stop."""

    started_at: float
    reader: Reader
    watch: Watch
    devices: DeviceWatch
    remarks: list[Remark] = field(factory=list)
    """The result of the last look."""


class Watches:
    """The watches of one node. Start `run` in a nursery."""

    def __init__(
        self,
        node_id: str,
        clock: NodeClock,
        find_tunnels: Callable[[], Mapping[str, Tunnel]],
        find_ports: Callable[[], MemberPorts],
        find_open: Callable[[], Iterable[OpenCondition]],
    ) -> None:
        self._node_id = node_id
        self._clock = clock
        self._find_tunnels = find_tunnels
        self._find_ports = find_ports
        self._find_open = find_open
        self._tables: dict[str, AnswerTable] = {}
        """The tables that the kernel may have, by interface."""
        self._configured: set[str] = set()
        """The interfaces of the configured tunnels. When one is new, the kernel may still have its
        table from a killed daemon or a saved ruleset."""
        self._runs: dict[str, _Run] = {}
        """By interface."""
        self._thread = trio.CapacityLimiter(1)
        """The thread of a cancelled look goes on, and must not undo the last removal."""

    def remarks(self) -> Iterator[Remark]:
        for tunnel in self._running().values():
            if run := self._run_of(tunnel):
                yield from run.devices.remarks(self._node_id, run.remarks)

    async def run(self) -> None:
        try:
            while True:
                await tick(self._clock, POLL_SECONDS)
                configured = {each.config.interface for each in self._find_tunnels().values()}
                for interface in configured - self._configured:
                    self._tables.setdefault(interface, AnswerTable(interface))
                self._configured = configured
                for interface in sorted(self._tables.keys() - self._running().keys()):
                    await self._remove(interface)
                for tunnel in self._running().values():
                    if tunnel.is_up:  # It may have stopped during the last look.
                        await self._look(tunnel, self._run_of(tunnel) or self._begin(tunnel))
        finally:
            with self._clock.deadline_scope(self._clock.now() + SHUTDOWN_SECONDS) as scope:
                scope.shield = True
                for interface in [*self._runs]:
                    await self._remove(interface)

    async def adopt_leftovers(self) -> None:
        """Have a killed daemon's tables removed, also of tunnels that are not configured any more.

        A table whose link exists may be another daemon's, so each waits until its link is gone.
        """
        try:
            left = await trio.to_thread.run_sync(
                interfaces_with_table, PREFIX, PREROUTING, abandon_on_cancel=True
            )
        except OSError:  # A kernel without nftables has no tables.
            return
        while left:
            await tick(self._clock, POLL_SECONDS)
            for interface in [each for each in left if not link_exists(each)]:
                self._tables.setdefault(interface, AnswerTable(interface))
                left.remove(interface)

    def _running(self) -> dict[str, Tunnel]:
        tunnels = self._find_tunnels().values()
        up = {each.config.interface: each for each in tunnels if each.is_up}
        return {interface: each for interface, each in up.items() if link_exists(interface)}

    def _run_of(self, tunnel: Tunnel) -> _Run | None:
        """Return None if the tunnel has started since the last look."""
        run = self._runs.get(tunnel.config.interface)
        return run if run and run.started_at == tunnel.started_at else None

    def _begin(self, tunnel: Tunnel) -> _Run:
        interface = tunnel.config.interface
        table = self._tables.setdefault(interface, AnswerTable(interface))
        reader = Reader(table, interface)
        watch = Watch(reader)
        still_open = (each.condition for each in self._find_open())
        devices = DeviceWatch(
            tunnel.config.name, tunnel.store.sightings(), still_open, tunnel.started_at, time.time()
        )
        run = _Run(tunnel.started_at, reader, watch, devices)
        self._runs[interface] = run
        tunnel.probes.announce = partial(self._leave_out_probes, tunnel, watch)
        return run

    async def _remove(self, interface: str) -> None:
        table = self._tables[interface]
        with suppress(OSError):  # It counts nothing without its link.
            if interface in self._runs or table.describe():
                await trio.to_thread.run_sync(
                    table.remove, abandon_on_cancel=True, limiter=self._thread
                )
        del self._tables[interface]
        self._runs.pop(interface, None)

    async def _leave_out_probes(self, tunnel: Tunnel, watch: Watch) -> None:
        """Keep the packets of `nefia tunnel test` out of the counts.

        This cannot wait for the next look, since the test may be over by then. If the table is
        missing or busy, the test runs anyway.
        """
        probes = tunnel.probes.addresses()
        with suppress(OSError), self._clock.deadline_scope(self._clock.now() + POLL_SECONDS):
            await trio.to_thread.run_sync(
                watch.leave_out, probes, abandon_on_cancel=True, limiter=self._thread
            )

    async def _look(self, tunnel: Tunnel, run: _Run) -> None:
        config = tunnel.config
        peers = tunnel.peer_status
        file, admission = tunnel.in_force
        run.devices.note(peers, run.reader.own_addresses, self._clock.now(), time.time())
        try:
            if not run.remarks and run.watch.is_idle(admission):
                run.watch.skip_look(peers)
                return
            registry = tunnel.store.registry()
            probes = tunnel.probes.addresses()
            hub = Hub(config, file, registry, admission, peers, self._find_ports(), probes)
            look = partial(run.watch.look, hub, self._clock.now, time.time())
            run.remarks = await trio.to_thread.run_sync(
                look, abandon_on_cancel=True, limiter=self._thread
            )
        except OSError as error:
            run.remarks = [shown.NotWatched(config.name, error.strerror or str(error))]

"""One node's part in replicating the connections of its tunnels."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import count

import structlog
import trio

from nefia.api.remarks.gateways import ConnectionsAtRisk
from nefia.base.clock import NodeClock, sleep
from nefia.base.container import how_to_turn_on
from nefia.base.errors import Conflict, NewerFormat, NotFound, PeerUnreachable
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import Connection, destination_of
from nefia.hub.connections.copy import COPY_CONNECTIONS, Batch, Receipt
from nefia.hub.connections.kernel import Kernel
from nefia.hub.connections.ledger import Caps
from nefia.hub.connections.succession import Succession
from nefia.hub.connections.table import ConnectionsTable, Rules
from nefia.linux.netlink import packed, unpacked
from nefia.node.node import Node
from nefia.services.kernel_events import ruleset_events

ASK_SECONDS = 2.0
RESTORE_PAUSE_SECONDS = 0.05
"""The shortest pause between looks at the table after a change of the ruleset."""
RETRY_SECONDS = 10.0
SHUTDOWN_SECONDS = 3.0

_log = structlog.get_logger("nefia.services")


class Replication:
    """Start `run` once. It touches the kernel only after `configure` has named a tunnel."""

    def __init__(self, node: Node, clock: NodeClock, nursery: trio.Nursery) -> None:
        self.clock = clock
        self.kernel = Kernel()
        self.streams: Iterator[int] = count()
        self._node = node
        self._nursery = nursery
        self._tunnels: list[WireguardConfig] = []
        self._virtual_ips: set[bytes] = set()
        self._nat_sources: dict[str, set[bytes]] = {}
        """For each replicated tunnel, the virtual IPs that NAT may have given its connections.

        An open connection keeps its address when `nat_source` changes or NAT is turned off. So
        these are the present `nat_source`, the former ones, and those that the copies have.
        """
        self._successions: dict[str, Succession] = {}
        self._table = ConnectionsTable()
        self._commits = trio.CapacityLimiter(1)
        self._table_error = ""
        self._has_used_table = False
        self._asked = trio.Event()
        self._next_pass = trio.Event()
        """Set at the end of a pass over the table that has not begun yet."""
        self._may_have_entries = True
        """The kernel may have entries from a tenure of this node, or of its last daemon."""
        node.calls.serve(COPY_CONNECTIONS, self._take)
        node.leader_tasks.append(self._lead)

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        self._tunnels = [each for each in services if isinstance(each, WireguardConfig)]
        self._virtual_ips = {packed(ip) for each in services for ip in each.ips}
        former_sources = self._nat_sources
        self._nat_sources = {}
        for each in self._replicated:
            former = former_sources.get(each.name, set()) & self._virtual_ips
            self._nat_sources[each.name] = former | set(map(packed, each.nat_sources))
        for name, succession in self._successions.items():
            if all(each.name != name for each in self._replicated):
                succession.forget()
        if self._tunnels or self._has_used_table:
            self.update_table()

    def of(self, service: str) -> Succession:
        if service not in self._successions:
            self._successions[service] = Succession(service, self, self._nursery)
        return self._successions[service]

    def remarks(self) -> Iterator[ConnectionsAtRisk]:
        for each in self._replicated if self._table_error else ():
            yield ConnectionsAtRisk(each.name, self._table_error)

    @property
    def _replicated(self) -> list[WireguardConfig]:
        return [each for each in self._tunnels if each.keeps_connections]

    # For the leader. These implement `serving.Surroundings`.

    def caps(self) -> Caps:
        return Caps.of(conntrack.capacity(), len(self._replicated))

    def standbys(self) -> set[str]:
        others = self._node.configuration.ids - {self._node.node_id}
        reports = {each: self._node.member_health.report_of(each) for each in others}
        return {each for each, report in reports.items() if report is None or report.may_lead}

    def can_receive(self, node_id: str) -> bool:
        return self._node.calls.knows(node_id, COPY_CONNECTIONS)

    async def send(self, node_id: str, batch: Batch) -> Receipt:
        # A member that has not reported yet may be a witness, which gets no copy.
        report = self._node.member_health.report_of(node_id)
        if report and report.may_lead and self.can_receive(node_id):
            return await self._node.calls.ask(node_id, COPY_CONNECTIONS, batch, ASK_SECONDS)
        member = self._node.configuration.get(node_id)
        if member and 0 < member.features < COPY_CONNECTIONS.level:
            raise NewerFormat(f"{node_id} runs nefia 0.4 or older, which takes no copy")
        raise PeerUnreachable(f"{node_id} is not connected")

    def update_table(self) -> trio.Event:
        self._asked.set()
        return self._next_pass

    async def _lead(self) -> None:
        self._may_have_entries = True
        for each in self._replicated:
            self.of(each.name).insert_copy(self._node.term)

    # For a standby.

    def _take(self, _: str, batch: Batch) -> Receipt:
        node = self._node
        if all(each.name != batch.service for each in self._replicated):
            raise NotFound(f"{node.node_id} does not replicate the connections of {batch.service}")
        if node.leads or batch.term < node.term:
            raise Conflict(f"{node.node_id} has a newer term")
        if self._may_have_entries:
            self._may_have_entries = False
            self._nursery.start_soon(self._purge)
        self._learn_nat_sources(batch)
        return self.of(batch.service).take(batch)

    def _learn_nat_sources(self, batch: Batch) -> None:
        known = self._nat_sources[batch.service]
        used = {destination_of(each.reply) for each in batch.connections} & self._virtual_ips
        if not used <= known:
            known.update(used)
            self.update_table()

    async def _purge(self) -> None:
        """Delete the entries of an earlier tenure, now that another node forwards their packets.

        Their TCP windows go stale, and their devices may be removed. While no other node has
        served, they stay: they are what keeps the connections if this node leads again.
        """

        async def delete(found: list[Connection]) -> None:
            if self._may_have_entries:  # This node has been elected meanwhile.
                scope.cancel()
            else:
                await self.kernel.delete([each.original for each in found])

        with trio.CancelScope() as scope:
            try:
                await self.kernel.read_all(delete)
            except OSError as error:
                reason = f"old entries cannot be deleted: {error.strerror or error}"
                _log.warning("connections_at_risk", reason=reason)

    # The table.

    async def run(self) -> None:
        """Keep the table until cancelled, and then remove it."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_ruleset)
                while True:
                    await self._asked.wait()
                    await self._make_pass()
                    if self._table_error:  # A commit that fails delays all others.
                        await sleep(self.clock, RETRY_SECONDS)
                        self._asked.set()
        finally:
            with self.clock.deadline_scope(self.clock.now() + SHUTDOWN_SECONDS) as scope:
                scope.shield = True
                if self._has_used_table:
                    await self._put(None)

    async def _make_pass(self) -> None:
        done = self._next_pass
        self._asked = trio.Event()
        self._next_pass = trio.Event()
        rules = self._rules()
        self._has_used_table |= rules is not None
        error = await self._put(rules)
        if error and not self._table_error:
            _log.warning("connections_at_risk", reason=error)
        self._table_error = error
        done.set()

    def _rules(self) -> Rules | None:
        if not (replicated := self._replicated):
            return None
        resting = [each for each in replicated if not self.of(each.name).is_serving]
        silent = {ip for each in resting for ip in self._nat_sources[each.name]}
        return Rules(
            replicated=tuple(each.interface for each in replicated),
            tunnels=tuple(each.interface for each in self._tunnels),
            silent=tuple(map(unpacked, sorted(silent))) if resting else None,
            refused=tuple(
                (each.interface, network)
                for each in replicated
                for network in self.of(each.name).refused_networks()
            ),
        )

    async def _put(self, rules: Rules | None) -> str:
        """Return the error, or ""."""

        def put() -> str:
            try:
                self._table.put(rules)
            except OSError as error:
                why = error.strerror or error
                return f"nftables refuses to label them ({why})" if rules else ""
            try:
                if rules:
                    conntrack.turn_on_events()
            except OSError as error:
                why = error.strerror or error
                step = how_to_turn_on(["net.netfilter.nf_conntrack_events"])
                return f"nefia cannot turn on conntrack's events ({why}); {step}"
            return ""

        return await trio.to_thread.run_sync(put, abandon_on_cancel=True, limiter=self._commits)

    async def _follow_ruleset(self) -> None:
        """Restore the table after a firewall's reload."""
        while True:
            while not self._replicated:
                await self._next_pass.wait()
            with suppress(OSError), closing(ruleset_events()) as watch:  # `_put` reports the cause.
                while self._replicated:
                    self._asked.set()
                    await sleep(self.clock, RESTORE_PAUSE_SECONDS)
                    await watch.changed()
            await sleep(self.clock, RETRY_SECONDS if self._replicated else 0)

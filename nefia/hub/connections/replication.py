"""One node's part in replicating the open connections of its tunnels.

A device's SSH session through the hub is an entry in the leader's conntrack table. The session
survives a failover only if the next leader has that entry too. So each node has three jobs:

* As the leader, it sends its entries to the standbys (`serving`).
* As a standby, it keeps a copy of them, which goes into its kernel if it is elected (`succession`).
* In both roles, it keeps an nftables table that labels the tunnels' entries (`table`).
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import count

import structlog
import trio

from nefia.api.remarks.gateways import ConnectionsAtRisk
from nefia.base.clock import NodeClock, sleep
from nefia.base.container import how_to_turn_on
from nefia.base.errors import Conflict, NotFound, PeerUnreachable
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
"""How long the leader waits for a standby's receipt."""
RESTORE_PAUSE_SECONDS = 0.05
"""The shortest pause between looks at the table after a change of the ruleset."""
RETRY_SECONDS = 10.0
"""The pause after the kernel has refused the table, or a watch on the ruleset."""
SUCCESSOR_SECONDS = 3.0
"""How long the table of an exiting leader stays, so that its successor can take the virtual IPs."""
SHUTDOWN_SECONDS = 3.0
"""How long a daemon that stops waits for the removal of the table."""

_log = structlog.get_logger("nefia.services")


class Replication:
    """Start `run` once. It touches the kernel only after `configure` has named a tunnel."""

    def __init__(self, node: Node, clock: NodeClock, nursery: trio.Nursery) -> None:
        self.clock = clock
        self.kernel = Kernel()
        self.streams: Iterator[int] = count()
        """Numbers the streams of batches that this node sends to its standbys."""
        self._node = node
        self._nursery = nursery
        self._tunnels: list[WireguardConfig] = []
        self._virtual_ips: set[bytes] = set()
        self._nat_sources: dict[str, set[bytes]] = {}
        """For each replicated tunnel, the virtual IPs that NAT may have given its connections.

        An open connection keeps its address when `nat_source` changes or NAT is turned off. So
        the set has the present `nat_source`, each former `nat_source`, and the virtual IPs that
        appear in the leader's batches.
        """
        self._successions: dict[str, Succession] = {}
        self._may_have_entries = True
        """This node has led since its last purge, or the daemon before this one may have led."""

        self._table = ConnectionsTable()
        self._one_commit = trio.CapacityLimiter(1)
        self._table_error = ""
        """Why the last update of the table has failed, or ""."""
        self._has_used_table = False
        """This daemon has tried to create the table, and so has to remove it at the end."""
        self._update_wanted = trio.Event()
        self._next_update_done = trio.Event()
        """An update that is under way may have missed a change. So this event belongs to the next
        update that begins, and is set when that update has ended."""

        node.calls.serve(COPY_CONNECTIONS, self._take)
        node.leader_tasks.append(self._lead)

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        """Follow the configuration, at the daemon's start and after each reload."""
        self._tunnels = [each for each in services if isinstance(each, WireguardConfig)]
        self._virtual_ips = {packed(ip) for each in services for ip in each.ips}
        self._nat_sources = {each.name: self._nat_sources_of(each) for each in self._replicated}
        for service, succession in self._successions.items():
            if not self._is_replicated(service):
                succession.forget()
        if self._tunnels or self._has_used_table:
            self.update_table()

    def _nat_sources_of(self, tunnel: WireguardConfig) -> set[bytes]:
        """A former NAT source is remembered for as long as it is one of the virtual IPs."""
        former = self._nat_sources.get(tunnel.name, set()) & self._virtual_ips
        configured = {packed(ip) for ip in tunnel.nat_sources}
        return former | configured

    def of(self, service: str) -> Succession:
        """Return the object that carries a tunnel's connections from one leader to the next."""
        if service not in self._successions:
            self._successions[service] = Succession(service, self, self._nursery)
        return self._successions[service]

    def remarks(self) -> Iterator[ConnectionsAtRisk]:
        if self._table_error:
            for tunnel in self._replicated:
                yield ConnectionsAtRisk(tunnel.name, self._table_error)

    @property
    def _replicated(self) -> list[WireguardConfig]:
        return [each for each in self._tunnels if each.keeps_connections]

    def _is_replicated(self, service: str) -> bool:
        return any(tunnel.name == service for tunnel in self._replicated)

    # For the leader. `serving.Surroundings` describes the public methods.

    def caps(self) -> Caps:
        return Caps.of(conntrack.capacity(), len(self._replicated))

    def standbys(self) -> set[str]:
        """A member counts as a standby until it has reported that it may not lead."""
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
        raise PeerUnreachable(f"{node_id} is not connected")

    def update_table(self) -> trio.Event:
        self._update_wanted.set()
        return self._next_update_done

    async def _lead(self) -> None:
        """This node has been elected. Put its copies of the connections into the kernel."""
        self._may_have_entries = True
        for each in self._replicated:
            self.of(each.name).insert_copy(self._node.term)

    # For a standby.

    def _take(self, _sender: str, batch: Batch) -> Receipt:
        """Add a batch from the leader to this node's copy. Raises NotFound and Conflict."""
        node = self._node
        if not self._is_replicated(batch.service):
            raise NotFound(f"{node.node_id} does not replicate the connections of {batch.service}")
        if node.leads or batch.term < node.term:
            raise Conflict(f"{node.node_id} has a newer term")
        if self._may_have_entries:
            self._may_have_entries = False
            self._nursery.start_soon(self._purge)
        self._learn_nat_sources(batch)
        return self.of(batch.service).take(batch)

    def _learn_nat_sources(self, batch: Batch) -> None:
        """The replies of a connection go to the address that NAT has given it."""
        known = self._nat_sources[batch.service]
        used = {destination_of(each.reply) for each in batch.connections} & self._virtual_ips
        if not used <= known:
            known.update(used)
            self.update_table()

    async def _purge(self) -> None:
        """Delete the kernel's entries from an earlier tenure of this node.

        A batch has shown that another node forwards the packets now. So the TCP windows of our
        entries go stale, and their devices may be removed. Until such a batch comes, the entries
        stay, because they keep the connections open if this node leads again.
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
                    await self._update_wanted.wait()
                    await self._update()
                    if self._table_error:
                        # A commit that fails delays all other commits, so do not retry at once.
                        await sleep(self.clock, RETRY_SECONDS)
                        self._update_wanted.set()
        finally:
            if self._is_successor_starting():
                # Servers still send here. Without the table, their packets would follow the default
                # route, and a router that rejects them would end their connections.
                with trio.CancelScope(shield=True):
                    await sleep(self.clock, SUCCESSOR_SECONDS)
            with self.clock.deadline_scope(self.clock.now() + SHUTDOWN_SECONDS) as scope:
                scope.shield = True
                if self._has_used_table:
                    await self._put(None)

    async def _update(self) -> None:
        done = self._next_update_done
        # Whoever asks from now on gets another update.
        self._update_wanted = trio.Event()
        self._next_update_done = trio.Event()
        rules = self._rules()
        if rules is not None:
            self._has_used_table = True
        error = await self._put(rules)
        if error and not self._table_error:
            _log.warning("connections_at_risk", reason=error)
        self._table_error = error
        done.set()

    def _rules(self) -> Rules | None:
        """Return what the table should hold now, or None if there should be no table."""
        replicated = self._replicated
        if not replicated:
            return None
        return Rules(
            replicated=tuple(tunnel.interface for tunnel in replicated),
            tunnels=tuple(tunnel.interface for tunnel in self._tunnels),
            silent=self._silent_addresses(),
            refused=tuple(
                (tunnel.interface, network)
                for tunnel in replicated
                for network in self.of(tunnel.name).refused_networks()
            ),
        )

    def _silent_addresses(self) -> tuple[str, ...] | None:
        """Return the NAT sources of the tunnels that do not run here, or None if all of them run.

        A virtual IP arrives before its tunnel. In between, the kernel must not answer a server's
        packet to that address with a reset.
        """
        stopped = [each.name for each in self._replicated if not self.of(each.name).is_serving]
        if not stopped:
            return None
        addresses = {ip for service in stopped for ip in self._nat_sources[service]}
        return tuple(unpacked(ip) for ip in sorted(addresses))

    async def _put(self, rules: Rules | None) -> str:
        """Write the table, or remove it if `rules` is None. Return why that failed, or ""."""
        return await trio.to_thread.run_sync(
            self._put_in_thread, rules, abandon_on_cancel=True, limiter=self._one_commit
        )

    def _put_in_thread(self, rules: Rules | None) -> str:
        if rules is None:
            with suppress(OSError):  # A table that stays behind puts no connection at risk.
                self._table.put(None)
            return ""
        try:
            self._table.put(rules)
        except OSError as error:
            return f"nftables refuses to label them ({error.strerror or error})"
        try:
            conntrack.turn_on_events()
        except OSError as error:
            step = how_to_turn_on(["net.netfilter.nf_conntrack_events"])
            return f"nefia cannot turn on conntrack's events ({error.strerror or error}); {step}"
        return ""

    def _is_successor_starting(self) -> bool:
        if not self._node.leaves_working_successor:
            return False
        return any(each.awaits_successor for each in self._successions.values())

    async def _follow_ruleset(self) -> None:
        """A firewall's reload may delete the table, so update it after each change of nftables."""
        while True:
            while not self._replicated:  # `configure` asks for an update when it adds a tunnel.
                await self._next_update_done.wait()
            with suppress(OSError), closing(ruleset_events()) as watch:  # `_put` reports the cause.
                while self._replicated:
                    self._update_wanted.set()
                    await sleep(self.clock, RESTORE_PAUSE_SECONDS)
                    await watch.changed()
            has_watch_failed = bool(self._replicated)
            await sleep(self.clock, RETRY_SECONDS if has_watch_failed else 0)

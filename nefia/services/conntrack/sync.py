"""Lets connections through the gateway survive a failover (docs/guides/connection-tracking.md).

The leader's conntrackd sends its kernel's flows to the other nodes. They cache them, and the next
leader commits them to its own kernel before it starts any service. This is best effort: a failure
is reported and costs connections, but it never keeps the virtual IPs down.
"""

import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from ipaddress import ip_address

import structlog
import trio

from nefia.api.history import FlowsLost, FlowsTakenOver
from nefia.api.remarks.virtual_ips import FlowsAtRisk
from nefia.api.services import Flows
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import ServiceFailed
from nefia.base.text import parse_address
from nefia.config import ServiceConfig
from nefia.config.schema.services import with_flows
from nefia.linux.netlink import NETLINK_ROUTE, Netlink, named_addresses
from nefia.net.resolver import Resolver
from nefia.node.node import Node
from nefia.services.conntrack import conntrackd
from nefia.services.conntrack.conntrackd import CacheStats, Control, SyncLink

COMMIT_SECONDS = 2.0
"""How long services wait for the commit. If it takes longer, it continues in the background."""
RESEND_SECONDS = 10.0
"""How often the leader resends all flows. Nothing else makes up for lost packets."""
POLL_SECONDS = 1.0
RETRY_SECONDS = 10.0
"""The pause after conntrackd could not be configured."""
TIMEOUT_SECONDS = 10.0
"""The timeout for conntrackd, and for a packet from another node. Each sends one a second."""
PURGE_SECONDS = 30.0
"""Once another node has served for this long, no packets pass through this one any more."""

HAS_SERVED = conntrackd.DIRECTORY / "has-served"
"""Exists while the kernel has flows from a tenure. Like them, it lasts until a reboot."""

_log = structlog.get_logger("nefia.services")


class ConntrackSync:
    """Keeps conntrackd configured, and commits its flows when this node starts to lead.

    Start `run` once and `serve` in each tenure. Both are idle while no address service has `flows`.
    """

    def __init__(self, node: Node, clock: NodeClock, configs: Sequence[ServiceConfig]) -> None:
        self._node = node
        self._clock = clock
        self._configs = configs
        self._reconfigured = trio.Event()
        self._link: SyncLink | None = None
        self._stats: CacheStats | None = None
        self._error = ""
        self._served_term = 0
        self._heard_at = self._needed_at = clock.now()

    def take(self, configs: Sequence[ServiceConfig]) -> None:
        """Switch to a reloaded list of services."""
        self._configs = configs
        self._reconfigured.set()
        self._reconfigured = trio.Event()

    def status(self) -> Flows | None:
        """Return the result of the last poll, or None if no service has `flows`."""
        if not with_flows(self._configs):
            return None
        link = self._link
        stats = self._stats
        return Flows(
            interface=link.interface if link else None,
            group=str(link.group) if link else None,
            own=stats.internal if stats else None,
            received=stats.external if stats else None,
            error=self._error or None,
        )

    def remarks(self) -> list[FlowsAtRisk]:
        return [FlowsAtRisk(self._error)] if self._error and with_flows(self._configs) else []

    # On the leader.

    async def serve(self, task_status: trio.TaskStatus[None]) -> None:
        """Commit the cached flows, report the start, and resend all flows until cancelled."""
        term = self._node.term
        outcome = None
        # If this node has already served in this term, its kernel still has the flows.
        if with_flows(self._configs) and term != self._served_term:
            outcome = await self._commit_flows()
        self._served_term = term
        task_status.started()
        if outcome:
            await self._node.history.record(outcome)
        while True:
            await self._until_enabled()
            with suppress(ServiceFailed), self._timeout(TIMEOUT_SECONDS):  # `run` reports failures.
                HAS_SERVED.touch()
                # No other node reports the end of the committed flows, so they are flushed. Reading
                # the kernel refreshes the timeouts, for which there are no events.
                for control in (Control.FLUSH_EXTERNAL, Control.READ_KERNEL, Control.SEND_ALL):
                    await conntrackd.ask(control)
            await sleep(self._clock, RESEND_SECONDS)

    async def _commit_flows(self) -> FlowsTakenOver | FlowsLost:
        """Commit the cached flows to the kernel, and return the outcome for the history."""
        began = self._clock.now()
        try:
            with self._timeout(COMMIT_SECONDS):
                await conntrackd.ask(Control.COMMIT)
        except ServiceFailed as error:
            _log.error("flows_not_taken_over", reason=error.message, hint=error.hint)
            return FlowsLost(error.message)
        _log.info("flows_taken_over", seconds=round(self._clock.now() - began, 3))
        return FlowsTakenOver()

    # On every node.

    async def run(self) -> None:
        """Keep conntrackd configured and check its health, until cancelled."""
        while True:
            await self._until_enabled()
            pause = RETRY_SECONDS
            try:
                with self._timeout(TIMEOUT_SECONDS):
                    link = await self._configure()
                    pause = POLL_SECONDS
                    if link is not None:
                        await self._purge()
                        await self._check(link)
                        self._set_error("")
            except ServiceFailed as error:
                self._set_error(f"{error.message}; {error.hint}")
            await sleep(self._clock, pause)

    async def _configure(self) -> SyncLink | None:
        """Return the link to check, or None if this node is no member or conntrackd restarts."""
        me = self._node.configuration.get(self._node.node_id)
        if me is None:
            return None
        # A reload may come at any await, so the configuration is read before the first.
        virtual_ips = {ip for each in self._configs for ip in each.ips}
        tunnels = {each.created_interface for each in self._configs}
        named = next(filter(None, (each.flows_interface for each in with_flows(self._configs))), "")
        # Older kernels answer only while no interface is being changed, so this needs a thread.
        links = await trio.to_thread.run_sync(
            _local_links, self._node.cluster_id, abandon_on_cancel=True
        )
        # Tunnels and virtual IPs are left out, so that a failover does not restart conntrackd.
        own = [
            each
            for each in links
            if each.interface not in tunnels and str(each.address.ip) not in virtual_ips
        ]
        if named and all(each.interface != named for each in own):
            named = await trio.to_thread.run_sync(_main_name, named, abandon_on_cancel=True)
        named = named or await _interface_of(me.address, own, self._node.resolver)
        link = self._link = _link_on(named, own)
        # A stray reply to a virtual IP would otherwise count as a connection of its own, and take
        # the real one's port at the next commit.
        ignored = virtual_ips | {str(e.address.ip) for e in own if not e.address.is_link_local}
        if not await conntrackd.configure(link, ignored):
            return link
        _log.info("conntrackd_configured", interface=link.interface, group=str(link.group))
        return None

    async def _check(self, link: SyncLink) -> None:
        """Raise ServiceFailed if a failover would lose connections."""
        before = self._stats
        stats = self._stats = await conntrackd.stats()
        is_alone = len(self._node.configuration.members) == 1
        if is_alone or before is None or stats.packets != before.packets:
            self._heard_at = self._clock.now()
        if self._clock.now() > self._heard_at + TIMEOUT_SECONDS:
            raise ServiceFailed(
                f"conntrackd hears no other node on {link.interface}",
                hint=f"let UDP to {link.group}, port {conntrackd.PORT}, pass between the nodes",
            )
        if max(stats.internal, stats.external) >= conntrackd.MAX_FLOWS:
            raise ServiceFailed(
                f"conntrackd is full, with {conntrackd.MAX_FLOWS} flows",
                hint="restart it, so that it drops the flows that have ended",
            )

    async def _purge(self) -> None:
        """Flush the flows of a past tenure, which would otherwise be revived in the next.

        conntrackd's own timer is not used: while no other node serves, these flows are the only
        copy.
        """
        node = self._node
        now = self._clock.now()
        service_lease = node.machine.service_lease
        follows = node.leader_id not in (None, node.node_id)
        if not (follows and service_lease.held and service_lease.term == node.term):
            self._needed_at = now
        elif HAS_SERVED.exists():
            # Flush this cache at once. Otherwise conntrackd would send its stale flows to the
            # others, and report their timeouts here as the end of the connections.
            await conntrackd.ask(Control.FLUSH_INTERNAL)
            if now > self._needed_at + PURGE_SECONDS:
                await conntrackd.ask(Control.FLUSH_KERNEL)
                HAS_SERVED.unlink()
                _log.info("flows_purged")

    def _set_error(self, error: str) -> None:
        if error and error != self._error:
            _log.warning("flows_at_risk", reason=error)
        elif self._error and not error:
            _log.info("flows_replicated")
        self._error = error

    async def _until_enabled(self) -> None:
        while not with_flows(self._configs):
            await self._reconfigured.wait()

    @contextmanager
    def _timeout(self, seconds: float) -> Iterator[None]:
        """Turn a timeout or an OSError into ServiceFailed."""
        try:
            with self._clock.deadline_scope(self._clock.now() + seconds) as scope:
                yield
        except OSError as error:
            hint = "run the daemon as root, with write access to /run"
            raise ServiceFailed(f"conntrackd cannot be configured: {error}", hint=hint) from None
        if scope.cancelled_caught:
            why = f"conntrackd has not answered within {seconds:g} s"
            raise ServiceFailed(why, hint=conntrackd.restart_hint())


def _local_links(cluster_id: str) -> list[SyncLink]:
    """Return a link for each address of this machine. Raises OSError."""
    return [SyncLink(cluster_id, *each) for each in named_addresses()]


def _main_name(name: str) -> str:
    """Return the main name of the interface with that altname, or else `name`. Raises OSError."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        index = netlink.find_link(name)
    return name if index is None else socket.if_indextoname(index)


async def _interface_of(advertised: str, own: Sequence[SyncLink], resolver: Resolver) -> str:
    """Return the interface that has this node's cluster address. Raises ServiceFailed."""
    with suppress(OSError, ValueError):
        found = await resolver.resolve(parse_address(advertised)[0])
        ips = {ip_address(ip.partition("%")[0]) for ip in found}
        for each in own:
            if each.address.ip in ips:
                return each.interface
    raise ServiceFailed(
        f"no interface has this node's address, {advertised}",
        hint="set flows_interface to an interface that all nodes share",
    )


def _link_on(interface: str, own: Sequence[SyncLink]) -> SyncLink:
    """Return the link on that interface, preferring IPv4. Raises ServiceFailed."""
    if links := [each for each in own if each.interface == interface]:
        return min(links, key=lambda each: each.address.version)
    raise ServiceFailed(
        f"this node has no address of its own on {interface}",
        hint="add an address there, or set another flows_interface",
    )

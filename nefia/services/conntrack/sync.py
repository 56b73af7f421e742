"""Connections through the gateway survive a failover (SPEC 9, "ConntrackSync"; docs/flows.md).

The leader's conntrackd tells the others what its kernel tracks. They keep that in a cache, which
the next leader commits to its own kernel before it starts any service. All of it is best effort:
what fails is said, and costs connections, but never the addresses.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from ipaddress import ip_address
from typing import Any

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import ServiceFailed
from nefia.base.text import parse_address
from nefia.config import ServiceConfig
from nefia.config.schema.services import AddressConfig, WireguardConfig, with_flows
from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink
from nefia.node.leader_tasks import SERVICE
from nefia.node.node import Node
from nefia.services.conntrack import conntrackd
from nefia.services.conntrack.conntrackd import CacheStats, Control, SyncLink

COMMIT_SECONDS = 2.0
"""How long services wait for the commit, which goes on without them if it needs more."""
RESEND_SECONDS = 10.0
"""The leader sends all flows so often: nothing else brings what a standby has missed."""
POLL_SECONDS = 1.0
RETRY_SECONDS = 10.0
"""From one attempt at configuring conntrackd to the next."""
TIMEOUT_SECONDS = 10.0
"""For an answer of conntrackd, and for a packet of another node's, which sends one a second."""
PURGE_SECONDS = 30.0
"""Once another node has served for so long, no packet comes this way any more."""

HAS_SERVED = conntrackd.DIRECTORY / "has-served"
"""There while the kernel has flows of a tenure. Like them it outlasts the daemon, but no boot."""

_log = structlog.get_logger("nefia.services")


class ConntrackSync:
    """`run` it in a nursery, and `serve` in each tenure. Both rest while no address has `flows`."""

    def __init__(self, node: Node, clock: NodeClock, configs: Sequence[ServiceConfig]) -> None:
        self._node = node
        self._clock = clock
        self._configs = configs
        self._reconfigured = trio.Event()
        self._link: SyncLink | None = None
        self._stats: CacheStats | None = None
        self._error = ""
        self._heard_at = self._needed_at = clock.now()

    def take(self, configs: Sequence[ServiceConfig]) -> None:
        """Others than before."""
        self._configs = configs
        self._reconfigured.set()
        self._reconfigured = trio.Event()

    def status(self) -> dict[str, Any] | None:
        """As of the last look; None without flows."""
        if not with_flows(self._configs):
            return None
        link, stats = self._link, self._stats
        return {
            "interface": link.interface if link else None,
            "group": str(link.group) if link else None,
            "own": stats.internal if stats else None,
            "received": stats.external if stats else None,
            "error": self._error or None,
        }

    @property
    def warning(self) -> str:
        """For the status; empty if nothing is known to be wrong."""
        if self._error and with_flows(self._configs):
            return f"connections may not survive a failover, since {self._error}"
        return ""

    # On the leader.

    async def serve(self, task_status: trio.TaskStatus[None]) -> None:
        """Take the flows over, and be started then; keep the standbys level until cancelled."""
        outcome = await self._commit_flows() if with_flows(self._configs) else ""
        task_status.started()
        if outcome:
            await self._node.history.record(SERVICE, self._node.replica.raft.node_id, outcome)
        while True:
            await self._until_enabled()
            with suppress(ServiceFailed), self._timeout(TIMEOUT_SECONDS):  # `run` says so
                HAS_SERVED.touch()
                # Nobody tells this node of the end of what it has committed. And reading the
                # kernel brings timeouts up to date, for which there are no events.
                for control in (Control.FLUSH_EXTERNAL, Control.READ_KERNEL, Control.SEND_ALL):
                    await conntrackd.ask(control)
            await sleep(self._clock, RESEND_SECONDS)

    async def _commit_flows(self) -> str:
        """Returns how it went, for the history."""
        began = self._clock.now()
        try:
            with self._timeout(COMMIT_SECONDS):
                await conntrackd.ask(Control.COMMIT)
        except ServiceFailed as error:
            _log.error("flows_not_taken_over", reason=error.message, hint=error.hint)
            return f"services start without the flows: {error.message}"
        _log.info("flows_taken_over", seconds=round(self._clock.now() - began, 3))
        return "flows are taken over"

    # On every node.

    async def run(self) -> None:
        """For ever: keep conntrackd configured, and know how it is."""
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
        """None while there is nothing to examine: without a cluster, and right after a restart."""
        raft = self._node.replica.raft
        me = next((m for m in raft.log.configuration.members if m.id == raft.node_id), None)
        if me is None:
            return None
        virtual_ips = {ip for e in self._configs if isinstance(e, AddressConfig) for ip in e.ips}
        tunnels = {each.interface for each in self._configs if isinstance(each, WireguardConfig)}
        # In a thread: older kernels answer only when nobody is changing an interface.
        links = await trio.to_thread.run_sync(
            _local_links, self._node.cluster_id, abandon_on_cancel=True
        )
        # Without what comes and goes with leadership, so that a failover restarts nothing.
        own = [
            each
            for each in links
            if each.interface not in tunnels and str(each.address.ip) not in virtual_ips
        ]
        named = next(filter(None, (each.flows_interface for each in with_flows(self._configs))), "")
        if named and all(each.interface != named for each in own):
            named = await trio.to_thread.run_sync(_main_name, named, abandon_on_cancel=True)
        link = self._link = _link_on(named or await _interface_of(me.address, own), own)
        # A stray answer to a floating address would else pass for a connection of its own, and
        # take the port of the true one at the next commit.
        ignored = virtual_ips | {str(e.address.ip) for e in own if not e.address.is_link_local}
        if not await conntrackd.configure(link, ignored):
            return link
        _log.info("conntrackd_configured", interface=link.interface, group=str(link.group))
        return None

    async def _check(self, link: SyncLink) -> None:
        """Raises ServiceFailed with what would cost connections."""
        before = self._stats
        stats = self._stats = await conntrackd.stats()
        is_alone = len(self._node.replica.raft.log.configuration.members) == 1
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
                hint="restart it, so that it forgets those that have ended",
            )

    async def _purge(self) -> None:
        """Forget the flows of a past tenure, which would else come back to life with the next.

        Not by conntrackd's own timer: while nobody else serves, they are all that this node has.
        """
        replica, now = self._node.replica, self._clock.now()
        succession = replica.applier.machine.succession
        follows = replica.raft.leader_id not in (None, replica.raft.node_id)
        if not (follows and succession.held and succession.term == replica.raft.term):
            self._needed_at = now
        elif HAS_SERVED.exists():
            # At once: else it would tell others of them, and of their timing out here as their end.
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
        """Raises ServiceFailed after so long, and in place of OSError."""
        try:
            with self._clock.deadline_scope(self._clock.now() + seconds) as scope:
                yield
        except OSError as error:
            hint = "the daemon has to run as root, and to write in /run"
            raise ServiceFailed(f"conntrackd cannot be configured: {error}", hint=hint) from None
        if scope.cancelled_caught:
            why = f"conntrackd has not answered within {seconds:g} s"
            raise ServiceFailed(why, hint=conntrackd.restart_hint())


def _local_links(cluster_id: str) -> list[SyncLink]:
    """One for each address of this machine. Raises OSError."""
    names = dict(socket.if_nameindex())
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        found = netlink.addresses()
    return [SyncLink(cluster_id, names[index], index, at) for index, at in found if index in names]


def _main_name(name: str) -> str:
    """Of the interface with that altname, or `name` itself if there is none. Raises OSError."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        index = netlink.find_link(name)
    return name if index is None else socket.if_indextoname(index)


async def _interface_of(advertised: str, own: Sequence[SyncLink]) -> str:
    """The one that has this node's address in the cluster. Raises ServiceFailed."""
    with suppress(OSError, ValueError):
        found = await trio.socket.getaddrinfo(*parse_address(advertised))
        ips = {ip_address(each[4][0]) for each in found}
        for each in own:
            if each.address.ip in ips:
                return each.interface
    raise ServiceFailed(
        f"no interface has this node's address, {advertised}",
        hint="name one that all nodes share as flows_interface",
    )


def _link_on(interface: str, own: Sequence[SyncLink]) -> SyncLink:
    """By IPv4 if it has that. Raises ServiceFailed."""
    if links := [each for each in own if each.interface == interface]:
        return min(links, key=lambda each: each.address.version)
    raise ServiceFailed(
        f"this node has no address of its own on {interface}",
        hint="give it one, or write another flows_interface",
    )

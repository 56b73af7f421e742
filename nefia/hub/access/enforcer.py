"""Keeps a tunnel's access rules in force, from before its link exists until it is gone.

The guard can end a tunnel without calling the daemon, and the link can outlive a killed daemon. So
the enforcer watches the link itself. While the tunnel has rules, their nftables tables are removed
only once the link is gone.

Callers only say which rules they want. One task then makes a *pass*, in which it commits the newest
wanted rules to the kernel. `tables` explains why there are two tables, an owned one and a *plain*
one.

A tunnel without rules gets only the plain table, which closes the members' ports and the link-local
range. Such a tunnel works without nftables, so it neither waits for the table nor fails without it.
"""

import math
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager, suppress

import structlog
import trio

from nefia.api.remarks.net import MemberPortsOpen
from nefia.base.clock import NodeClock, sleep, tick
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.access.layout import Layout, layout_of
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.access.restriction import Restriction
from nefia.hub.access.tables import AccessTables, explained, interfaces_with_copy
from nefia.hub.link.device import PeerStatus, link_exists
from nefia.hub.link.foreign_links import ForeignLinks
from nefia.services.kernel_events import ruleset_events

POLL_SECONDS = 1.0
"""How often a link and the members' ports are looked at, which takes no program."""
RESTORE_PAUSE_SECONDS = 0.05
"""The shortest pause between looks at the plain table."""
LAG_SECONDS = 2.0
"""Status warns of a change that nftables has not taken after this long."""
SHUTDOWN_SECONDS = 3.0
SHUTDOWN_POLL_SECONDS = 0.05

_log = structlog.get_logger("nefia.services")


class Enforcer:
    """The rules of one interface. Only the task in `run` commits, so the newest wish wins."""

    def __init__(
        self,
        interface: str,
        clock: NodeClock,
        find_ports: Callable[[], MemberPorts] = frozenset,
        foreign_links: ForeignLinks | None = None,
    ) -> None:
        self._foreign_links = foreign_links or ForeignLinks()
        self._interface = interface
        self._clock = clock
        self.find_ports = find_ports
        self._ports: MemberPorts | None = None
        """The members' ports, or None while no tunnel needs a table."""
        self.why_ports_open = ""
        """Why a tunnel without rules lacks its table, or ""."""
        self._tables = AccessTables(interface)
        self._wanted: Restriction | None = None
        self._settled: Restriction | None = None
        """The last restriction with which the link's peers have agreed."""
        self._computed: tuple[Restriction | None, MemberPorts, Layout] | None = None
        """The last layout, after the rules and the ports from which it was computed."""
        self._pending_since = math.inf
        """Since when `_wanted` has waited for its pass."""
        self._error = ""
        self._is_starting = False
        self._was_used = False
        """A tunnel has needed a table, so there may be one to remove at the end."""
        self._has_ended = False
        self._turn = threading.Lock()
        """The thread of a cancelled pass goes on, and must not undo the last removal."""
        self._asked = trio.Event()
        """Set to ask for a pass."""
        self._next_pass = trio.Event()
        """Set at the end of a pass that has not begun yet."""

    @property
    def problem(self) -> str:
        """Why the kernel does not have what is wanted, or ""."""
        if self._clock.now() > self._pending_since + LAG_SECONDS:
            return "nftables has not taken the access rules yet; another program may hold its lock"
        return self._error

    @property
    def is_open(self) -> bool:
        """The tunnel has rules, but the kernel has refused them and has no earlier ones."""
        return bool(self._error and self._wanted and not self._tables.is_in_force)

    @property
    def _has_link(self) -> bool:
        return link_exists(self._interface) and not self._foreign_links.includes(self._interface)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Keep the tables although the link does not exist yet."""
        self._is_starting = True
        try:
            yield
            self._foreign_links.adopt(self._interface)
        finally:
            self._is_starting = False

    async def prepare(self, wanted: Restriction) -> None:
        """Work out on a standby what the kernel would get for these rules."""
        ports = self.find_ports()
        await trio.to_thread.run_sync(
            lambda: self._tables.prepare(self._layout_of(wanted, ports)), abandon_on_cancel=True
        )

    async def apply(self, wanted: Restriction | None) -> None:
        """Return once the kernel has these rules, or none. Raises OSError."""
        self._follow_members()
        if wanted is self._wanted and math.isinf(self._pending_since) and not self._error:
            return
        self._want(wanted)
        await self._next_pass.wait()
        if self._error:
            raise OSError(self._error)

    @asynccontextmanager
    async def changing_peers(
        self,
        wanted: Restriction | None,
        peers: Mapping[str, WireguardPeer],
        present: Mapping[str, PeerStatus],
    ) -> AsyncIterator[None]:
        """Apply `wanted` around a change of the link from `present` to `peers`. Raises OSError."""
        meanwhile = wanted
        if present and wanted is not None and wanted is not self._settled:
            meanwhile = await trio.to_thread.run_sync(
                wanted.while_changing, peers, present, abandon_on_cancel=True
            )
        await self.apply(meanwhile)
        yield
        await self.apply(wanted)
        self._settled = wanted

    def check_soon(self) -> None:
        """Ask for a pass, which also replaces a table that has come from a saved ruleset."""
        self._asked.set()

    def _follow_members(self) -> None:
        if (ports := self.find_ports()) != self._ports:
            self._ports = ports
            self._was_used = True
            self.check_soon()

    def _want(self, wanted: Restriction | None) -> None:
        self._wanted = wanted
        self._pending_since = min(self._pending_since, self._clock.now())
        self._asked.set()

    async def run(self) -> None:
        """Keep the tables until cancelled. The plain one then stays if the link does."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_link)
                nursery.start_soon(self._follow_ruleset)
                while True:
                    await self._asked.wait()
                    await self._make_pass()
        finally:
            self._has_ended = True
            with self._clock.deadline_scope(self._clock.now() + SHUTDOWN_SECONDS) as scope:
                scope.shield = True
                if self._was_used:
                    await self._remove_after_link()
            threading.Thread(target=self._tables.close, daemon=True).start()

    async def _remove_after_link(self) -> None:
        """The guard may still be deleting the link, for example one that it kept in a lapse."""
        while self._has_link:
            await sleep(self._clock, SHUTDOWN_POLL_SECONDS)
        await trio.to_thread.run_sync(self._put, None, None, abandon_on_cancel=True)

    async def _make_pass(self) -> None:
        wanted = self._wanted
        done = self._next_pass
        self._asked = trio.Event()
        self._next_pass = trio.Event()
        error = await trio.to_thread.run_sync(
            self._put, wanted, self._ports, abandon_on_cancel=True
        )
        if error and not self._error:
            _log.error("access_not_applied", interface=self._interface, error=error)
        self._error = error
        if wanted is self._wanted:
            self._pending_since = math.inf
        done.set()

    def _put(self, wanted: Restriction | None, ports: MemberPorts | None) -> str:
        """Update the tables, or remove them if `ports` is None. Return the error, or ""."""
        with self._turn:
            is_removal = ports is None
            if self._has_ended and not is_removal:
                return ""
            return self._commit(wanted, ports)

    def _layout_of(self, wanted: Restriction | None, ports: MemberPorts) -> Layout:
        computed = self._computed
        if computed is None or computed[:2] != (wanted, ports):
            computed = wanted, ports, layout_of(self._interface, wanted, ports)
            self._computed = computed
        return computed[2]

    def _commit(self, wanted: Restriction | None, ports: MemberPorts | None) -> str:
        why_open = ""
        try:
            if ports is None:
                self._tables.remove()
            elif wanted is None:
                why_open = self._put_without_rules(self._layout_of(wanted, ports))
            else:
                self._tables.put(self._layout_of(wanted, ports))
        except OSError as error:
            return explained(error)
        self.why_ports_open = why_open
        return ""

    def _put_without_rules(self, layout: Layout) -> str:
        """Return why the kernel refuses the table, or "". Raises OSError if former rules stay."""
        try:
            self._tables.put_plain(layout)
        except OSError as error:
            self._tables.remove()
            return error.strerror or str(error)
        return ""

    async def _needs_table(self) -> None:
        while self._ports is None:
            await self._next_pass.wait()

    async def _follow_link(self) -> None:
        """Remove the tables whenever the link is gone, at first those of a killed daemon."""
        while True:
            while self._is_starting or self._has_link:
                if self._ports is not None:
                    self._follow_members()
                await tick(self._clock, POLL_SECONDS)
            self._ports = None
            if self._wanted is None:
                self.check_soon()
            else:
                self._want(None)
            await self._needs_table()

    async def _follow_ruleset(self) -> None:
        """Restore the plain table after a firewall's reload."""
        while True:
            await self._needs_table()
            with suppress(OSError), closing(ruleset_events()) as watch:  # `_error` has the cause.
                while self._ports is not None:
                    self.check_soon()
                    await sleep(self._clock, RESTORE_PAUSE_SECONDS)
                    await watch.changed()
            await sleep(self._clock, POLL_SECONDS)


class Enforcers:
    """The enforcers of one node. Each outlives its service, which a reload may replace."""

    def __init__(
        self,
        clock: NodeClock,
        nursery: trio.Nursery,
        find_ports: Callable[[], MemberPorts],
        foreign_links: ForeignLinks | None = None,
    ) -> None:
        self._foreign_links = foreign_links
        self._clock = clock
        self._nursery = nursery
        self._find_ports = find_ports
        self._by_interface: dict[str, Enforcer] = {}

    def of(self, interface: str) -> Enforcer:
        if interface not in self._by_interface:
            self._by_interface[interface] = Enforcer(
                interface, self._clock, self._find_ports, self._foreign_links
            )
            self._nursery.start_soon(self._by_interface[interface].run)
        return self._by_interface[interface]

    async def adopt_leftovers(self) -> None:
        """Follow the tables that a killed daemon has left, also of tunnels that are not configured
        any more, so that each goes with its link."""
        with suppress(OSError):  # A kernel without nftables has no tables.
            for interface in await trio.to_thread.run_sync(
                interfaces_with_copy, [*self._by_interface], abandon_on_cancel=True
            ):
                self.of(interface)

    def remarks(self) -> Iterator[MemberPortsOpen]:
        for interface, each in self._by_interface.items():
            if each.why_ports_open:
                yield MemberPortsOpen(interface, each.why_ports_open)

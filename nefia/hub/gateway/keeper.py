"""Keeps a node's gateways in force, and removes each when its link is gone.

A tunnel can end without a call, as when the guard fences it or the daemon is killed. So a gateway
follows its link, and leaves a record in /run by which the next daemon finds what is left.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial

import structlog
import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.gateways import (
    GatewayBlocked,
    GatewayPassesNothing,
    GatewayUnclamped,
    GatewayWithoutNat,
)
from nefia.base.clock import NodeClock, next_tick, sleep
from nefia.base.execute import Execute, execute
from nefia.hub.access.spans import Spans
from nefia.hub.gateway import chains, firewalls, iptables, isolation
from nefia.hub.gateway.firewalls import Findings
from nefia.hub.gateway.nat import Nat, Survey, survey
from nefia.hub.gateway.records import (
    has_turned_forwarding_on,
    record_of,
    recorded_interfaces,
    write_record,
)
from nefia.hub.gateway.table import GatewayTable
from nefia.hub.link.device import link_exists
from nefia.hub.link.foreign_links import ForeignLinks
from nefia.hub.link.forwarding import to_turn_on, turn_on
from nefia.services.kernel_events import KernelEvents, link_events, ruleset_events

POLL_SECONDS = 1.0
"""How often the link, the counters and the sysctls are read, which takes no program."""
PASS_PAUSE_SECONDS = 0.5
"""The shortest pause between passes over the firewalls."""
RESTORE_PAUSE_SECONDS = 0.05
"""The shortest pause between looks at the table. Open connections may be reset without it."""
RECHECK_SECONDS = 60.0
"""The longest pause between passes, and between surveys of the addresses and sockets for NAT."""
LEGACY_SECONDS = 1.5
"""The pause between passes with iptables-legacy, which does not announce its changes."""
QUIET_SECONDS = 1.0
"""The rules of iptables-legacy have to stay the same for this long before nefia adds its own."""
OPEN_SECONDS = 0.5
"""How long a tunnel's start waits for its table, and a routine look for such a start."""
PROGRAM_SECONDS = 30.0
"""The time limit for a program, which may wait for a reload of firewalld."""
SHUTDOWN_SECONDS = 3.0
MAX_REMOVALS = 5
"""The most attempts at removing a gateway. What is left then matches no link."""
BLOCKED_PACKETS = 3
"""Status warns if this many packets have tried to open a connection, and none has passed."""
DENIED_PACKETS = 50
"""The limit if nefia has admitted the tunnel in every firewall. A few may be denied on purpose."""

_log = structlog.get_logger("nefia.services")


class _Gateway:
    """The state of one tunnel's gateway."""

    def __init__(self, interface: str) -> None:
        self.interface = interface
        self.versions: Collection[int] = ()
        self.nat: Nat | None = None
        self.survey: Survey | None = None
        """None without NAT."""
        self.survey_due = -math.inf
        self.survey_pause = POLL_SECONDS
        """It starts short, since the services after the tunnel open their ports soon."""
        self.table = GatewayTable(interface)
        self.table_error = ""
        self.findings = Findings()
        self.failures = 0
        """The passes in a row that had an error. A firewall that is just starting causes one."""
        self.due = -math.inf
        """The time of the next pass."""
        self.last_pass = -math.inf
        self.counts = (0, 0)
        """The table's counters as last read."""
        self.arrived = 0
        """The packets that have tried to open a connection since the ruleset last changed."""
        self.passed = 0
        """Those of them that the firewalls have let through."""
        self.is_probed = False
        """`nefia tunnel test` is running. Its packets must neither raise nor end a warning."""

    def count(self) -> None:
        """Read the table's counters. Raises OSError."""
        arrived_before, passed_before = self.counts
        arrived, passed = self.table.counts()
        self.counts = arrived, passed
        if not self.is_probed:
            # A table that was made again counts from zero.
            self.arrived += max(arrived - arrived_before, 0)
            self.passed += max(passed - passed_before, 0)

    def begin_to_forward(self, limits: isolation.Isolation) -> None:
        """Limit what the machine forwards, and only then turn forwarding on. Blocks."""
        for version in to_turn_on(self.versions):
            with suppress(OSError):  # `exposure` reports it.
                limits.begin(version)
        turn_on(self.interface, self.versions)

    def forget_packets(self) -> None:
        self.arrived = 0
        self.passed = 0

    def is_due(self, now: float) -> bool:
        may_poll = now >= self.last_pass + LEGACY_SECONDS
        return now >= self.due or (may_poll and any(iptables.legacy_programs(self.versions)))

    def look_around(self, now: float) -> None:
        """Renew `survey`. Blocks. Raises OSError."""
        nat = self.nat
        self.survey = survey(nat) if nat else None
        if nat is not self.nat:
            return  # A reload has come meanwhile, and another survey is due.
        if self.survey and not self.survey.is_complete:
            self.survey_pause = POLL_SECONDS
        self.survey_due = now + self.survey_pause if nat else math.inf
        self.survey_pause = min(2 * self.survey_pause, RECHECK_SECONDS)

    @property
    def has_table(self) -> bool:
        """Raises OSError."""
        return self.table.has(self.survey.translation if self.survey else None)

    def remarks(self, service: str) -> Iterator[Remark]:
        if self.table_error and self.nat:
            yield GatewayWithoutNat(service, self.table_error)
        elif why_unclamped := self.table_error or self.table.why_unclamped:
            yield GatewayUnclamped(service, why_unclamped)
        closed = [each for each in self.findings.closed if self.failures > 1 or not each.error]
        for each in closed:
            yield GatewayBlocked(service, each.firewall, each.command, each.error)
        enough = BLOCKED_PACKETS if self.findings.has_foreign else DENIED_PACKETS
        if self.arrived >= enough and not (self.passed or closed):
            suspects = {each.firewall: each.command for each in self.findings.suspects}
            yield GatewayPassesNothing(service, self.arrived, suspects)


class Gateways:
    """The gateways of one node. Their failures are not raised, but shown by `remarks`."""

    def __init__(
        self, clock: NodeClock, run: Execute = execute, foreign_links: ForeignLinks | None = None
    ) -> None:
        self._foreign_links = foreign_links or ForeignLinks()
        self._clock = clock
        self._run = run
        self._open: dict[str, _Gateway] = {}
        self._left: dict[str, int] = {}
        """The interfaces whose gateways are to be removed, with the failed attempts."""
        self._woken = trio.Event()
        self._forwards = trio.Event()
        """Set once the machine may forward for a gateway. It then does so until it reboots."""
        self._isolation = isolation.Isolation()
        self._isolation_due = trio.Event()
        self._started = trio.Event()
        """Set unless a tunnel is `starting`."""
        self._started.set()
        self._commits = trio.CapacityLimiter(1)
        """Keeps the commits in order, even those that nobody waits for any more."""

    async def open(self, interface: str, versions: Collection[int], nat: Nat | None) -> None:
        """Make an existing link a gateway for these IP versions, with NAT or without.

        The table is there on return, since a connection that begins without it is never translated.
        """
        gateway = self._open.setdefault(interface, _Gateway(interface))
        gateway.versions = versions
        gateway.nat = nat
        gateway.due = gateway.survey_due = -math.inf
        gateway.survey_pause = POLL_SECONDS
        self._left.pop(interface, None)
        self._woken.set()
        self._forwards.set()
        write_record(interface)
        with self._clock.deadline_scope(self._clock.now() + OPEN_SECONDS):
            await self._restore(gateway)

    async def forward(self, interface: str, networks: Spans) -> None:
        """Have a tunnel's packets forwarded, and let `networks` open connections to its devices.

        Call it for each tunnel, even if it is no gateway, and before `open`. A standby calls it
        too, so that its takeover finds the table as it should be.
        """
        is_news = self._isolation.note_tunnel(interface, networks)
        # Another daemon or a saved ruleset can bring a table at any time.
        if not self._forwards.is_set() and isolation.has_table():
            self._forwards.set()
            is_news = True
        if is_news and self._forwards.is_set():
            self._isolation_due.set()  # The wait may end before it is this commit's turn.
            with self._clock.deadline_scope(self._clock.now() + OPEN_SECONDS):
                await self._in_order(self._restore_isolation)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Hold back the routine looks at what is forwarded, for a tunnel's start.

        The start adds a link and several tables. A look for each of them would cost it more than
        all its own work, and the gateway's commit would wait behind them.
        """
        self._started = started = trio.Event()
        try:
            yield
        finally:
            started.set()

    def close(self, interface: str) -> None:
        """Have the link's gateway removed soon. A saved ruleset can bring one without a record."""
        self._open.pop(interface, None)
        if interface not in self._left:
            self._left[interface] = 0
            self._woken.set()

    def adopt(self, interface: str) -> None:
        """Remove the gateway of a killed container once its link is gone.

        The record was lost with that container's /run, so there may or may not be such a gateway.
        """
        write_record(interface)
        self._woken.set()

    def set_probed(self, interface: str, is_probed: bool) -> None:
        """Call it before the link gets its first probe, and after it has lost its last."""
        gateway = self._open.get(interface)
        if gateway and gateway.is_probed != is_probed:
            with suppress(OSError):  # The next pass reports it.
                gateway.count()
            gateway.is_probed = is_probed

    def remarks(self, service: str, interface: str) -> Iterator[Remark]:
        if gateway := self._open.get(interface):
            yield from gateway.remarks(service)

    def survey_of(self, interface: str) -> Survey | None:
        """Return what a gateway with NAT has last found on this machine."""
        gateway = self._open.get(interface)
        return gateway.survey if gateway else None

    async def run(self) -> None:
        """Keep the gateways until cancelled, and then remove them."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_isolation)
            await self._keep_gateways()

    async def _keep_isolation(self) -> None:
        """Forwarding stays on when the hub moves, so a standby restores these tables too."""
        if not (has_turned_forwarding_on() or any(map(isolation.is_prepared, isolation.SWITCHES))):
            await self._forwards.wait()
        self._forwards.set()
        # Without nftables, `exposure` says that the machine forwards.
        with suppress(OSError), closing(ruleset_events()) as rules, closing(link_events()) as links:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._wake_isolation, rules)
                nursery.start_soon(self._wake_isolation, links)
                while True:
                    self._isolation_due = trio.Event()
                    await self._in_order(self._restore_isolation)
                    with self._clock.deadline_scope(next_tick(self._clock, RECHECK_SECONDS)):
                        await self._isolation_due.wait()
                    await sleep(self._clock, RESTORE_PAUSE_SECONDS)
                    with self._clock.deadline_scope(self._clock.now() + OPEN_SECONDS):
                        await self._started.wait()

    async def _wake_isolation(self, events: KernelEvents) -> None:
        while True:
            await events.changed()
            self._isolation_due.set()
            await sleep(self._clock, RESTORE_PAUSE_SECONDS)

    def _restore_isolation(self) -> None:
        """Blocks. If a table is missing, `exposure` reports that."""
        for version in isolation.SWITCHES:
            with suppress(OSError):
                self._isolation.restore(version)

    async def _keep_gateways(self) -> None:
        try:
            while True:
                self._woken = trio.Event()
                if not (self._open or self._left or recorded_interfaces()):
                    await self._woken.wait()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._follow_ruleset)
                    await self._keep()
                    nursery.cancel_scope.cancel()
        finally:
            with self._clock.deadline_scope(self._clock.now() + SHUTDOWN_SECONDS) as scope:
                scope.shield = True
                for interface in [*self._open]:
                    self.close(interface)
                for interface in [*self._left]:
                    await self._remove(interface)

    async def _keep(self) -> None:
        """Return once no gateway is left."""
        while True:
            self._woken = trio.Event()
            # A record whose link exists may be another daemon's.
            recorded = {*self._open, *recorded_interfaces()}
            for interface in recorded:
                if not link_exists(interface) or self._foreign_links.includes(interface):
                    self.close(interface)
            if not (recorded or self._left):
                return
            if await self._take_turn():
                await sleep(self._clock, PASS_PAUSE_SECONDS)
                continue
            with self._clock.deadline_scope(next_tick(self._clock, POLL_SECONDS)):
                await self._woken.wait()

    async def _take_turn(self) -> bool:
        """Do what is due, and return whether any firewall had to be visited."""
        left = [*self._left]
        due = [each for each in self._open.values() if each.is_due(self._clock.now())]
        for gateway in [*self._open.values()]:
            await self._restore(gateway)
        for gateway in due:
            await self._admit(gateway)
        for interface in left:
            if interface in self._left:
                await self._remove(interface)
        return bool(left or due)

    async def _follow_ruleset(self) -> None:
        """Restore the tables at once after a change, even while a pass waits for a firewall."""
        # Without nftables, the tables' errors say so.
        with suppress(OSError), closing(ruleset_events()) as watch:
            while True:
                await watch.changed()
                for gateway in [*self._open.values()]:
                    await self._restore(gateway)
                    gateway.forget_packets()
                    gateway.due = -math.inf
                self._woken.set()
                await sleep(self._clock, RESTORE_PAUSE_SECONDS)

    async def _restore(self, gateway: _Gateway) -> None:
        """Put the table and the sysctls in force, and read the counters."""
        now = self._clock.now()

        def make() -> None:
            if now >= gateway.survey_due:
                gateway.look_around(now)
            if self._open.get(gateway.interface) is gateway and not gateway.has_table:
                gateway.table.make(gateway.survey.translation if gateway.survey else None)
                gateway.counts = (0, 0)
                gateway.forget_packets()
                _log.info("gateway_set", interface=gateway.interface)

        try:
            # A commit that fails delays all others, so it is repeated only with each pass.
            may_try = not gateway.table_error or gateway.due <= now
            if may_try:
                if now >= gateway.survey_due or not gateway.has_table:
                    await self._in_order(make)
                gateway.table_error = ""
            gateway.count()
        except OSError as error:
            gateway.table_error = error.strerror or str(error)
        if gateway.interface not in self._open:
            return
        if to_turn_on(gateway.versions):
            await self._in_order(partial(gateway.begin_to_forward, self._isolation))
        else:
            turn_on(gateway.interface, gateway.versions)

    async def _admit(self, gateway: _Gateway) -> None:
        gateway.due = math.inf  # A change of the ruleset meanwhile asks for another pass.
        # The first pass belongs to a failover, and does not wait.
        quiet = (
            None if math.isinf(gateway.last_pass) else partial(sleep, self._clock, QUIET_SECONDS)
        )
        with suppress(OSError):
            present = await chains.of_others()
            found = await firewalls.admit(
                gateway.interface, gateway.versions, present, self._timed, quiet
            )
            gateway.findings = found
        errors = [each.error for each in gateway.findings.closed if each.error]
        gateway.failures = gateway.failures + 1 if errors else 0
        if gateway.failures == 2:
            _log.warning("gateway_not_admitted", interface=gateway.interface, error=errors[0])
        pause = RECHECK_SECONDS
        if errors:
            doublings = min(gateway.failures - 1, 16)
            pause = min(PASS_PAUSE_SECONDS * 2**doublings, RECHECK_SECONDS)
        gateway.last_pass = self._clock.now()
        gateway.due = min(gateway.due, gateway.last_pass + pause)

    async def _remove(self, interface: str) -> None:
        def remove_table() -> None:
            if interface in self._left:
                GatewayTable(interface).remove()

        try:
            await self._in_order(remove_table)
            errors = await firewalls.withdraw(interface, await chains.of_others(), self._timed)
        except OSError as error:
            errors = [str(error)]
        if interface not in self._left:
            return  # It has been opened again, and a pass is due.
        self._left[interface] += 1
        if errors and interface in recorded_interfaces():
            if self._left[interface] < MAX_REMOVALS:
                return
            _log.warning("gateway_not_removed", interface=interface, error=errors[0])
        del self._left[interface]
        with suppress(OSError):
            record_of(interface).unlink()

    async def _in_order(self, commit: Callable[[], None]) -> None:
        await trio.to_thread.run_sync(commit, abandon_on_cancel=True, limiter=self._commits)

    async def _timed(self, argv: Sequence[str], text: str) -> str:
        with self._clock.deadline_scope(self._clock.now() + PROGRAM_SECONDS):
            return await self._run(argv, text)
        raise TimeoutError(f"{argv[0]} has not answered for {PROGRAM_SECONDS:g} s")

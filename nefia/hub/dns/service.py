"""The service that runs dnsmasq beside a tunnel, and keeps its files up to date."""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

import trio

from nefia.api.hub.dns import service_name
from nefia.api.services import ServiceDetail
from nefia.base.clock import NodeClock, sleep, tick
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.base.race import first
from nefia.config.schema.services import CommandConfig, ServiceConfig
from nefia.hub.access import published_names
from nefia.hub.dns import dnsmasq, port, upstreams
from nefia.hub.dns.closed_groups import ClosedGroups
from nefia.hub.dns.memory import DnsMemory
from nefia.hub.dns.upstream_watch import ROUND_SECONDS, UpstreamWatch
from nefia.hub.link.device import link_exists
from nefia.hub.peers.dns_names import HUB, Names
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.hub.service import Tunnel
from nefia.services.interface import GuardedService, Tenure
from nefia.state.records import TunnelDns

STOP_SECONDS = 0.2
"""dnsmasq has nothing to save, and a switchover waits for it."""
READY_POLL_SECONDS = 0.02
FOLLOW_SECONDS = 0.25
CHECK_SECONDS = 1.0
HUNG_SECONDS = 5.0
FLOODED_SECONDS = 60.0
"""A service that fails only after so long is restarted, but never moved."""


class Answerer(Enum):
    """Who answers at the hub's address. Only dnsmasq knows the hub's own name."""

    DNSMASQ = auto()
    ANOTHER = auto()
    NOBODY = auto()


class DnsService:
    """A `Service` that wraps the guard's command. It starts only once its tunnel has run.

    It outlasts a restart of the tunnel, since dnsmasq binds to the new link by itself.
    """

    def __init__(
        self,
        tunnel: Tunnel,
        dns: TunnelDns,
        memory: DnsMemory,
        closed_groups: ClosedGroups,
        guarded: Callable[[ServiceConfig], GuardedService],
        restart: Callable[[str], None],
        clock: NodeClock,
    ) -> None:
        """`restart` asks the supervisor for a planned restart, and takes the reason."""
        self._tunnel = tunnel
        self._memory = memory
        self._closed_groups = closed_groups
        self._restart = restart
        self._clock = clock
        self._directory = dnsmasq.DIRECTORY / tunnel.config.interface
        self.config = CommandConfig(
            name=service_name(tunnel.config.name),
            run=dnsmasq.command(tunnel.config.interface, self._directory),
            stop_timeout=STOP_SECONDS,
        )
        self._inner = guarded(self.config)
        self.dns = dns
        """The settings from which dnsmasq's files were written."""
        self._ordered = dns
        """The same settings, with the upstreams in the order that the files have."""
        self._admission: object = None
        """The tunnel's `Admission`, its admitted peers, from which the files were written."""
        self._files: dict[str, str] = {}
        self._pid = 0
        self._version = dnsmasq.CURRENT
        self._findings: upstreams.Findings = {}
        self._failed_upstreams: upstreams.Failures = {}

    async def start(self, tenure: Tenure) -> None:
        dnsmasq.remove(self._directory)
        self._files = {}
        self._findings = {}
        self._failed_upstreams = {}
        try:
            self._version = await trio.to_thread.run_sync(
                dnsmasq.installed_version, abandon_on_cancel=True
            )
        except OSError as error:
            raise ServiceFailed(f"dnsmasq does not run: {error}") from None
        try:
            await self._write_files()
            options = dnsmasq.options_file(self._version) + dnsmasq.order_option(self.dns)
            dnsmasq.write(self._directory, {dnsmasq.OPTIONS: options})
        except OSError as error:
            raise ServiceFailed(f"its files cannot be written: {error}") from None
        # dnsmasq would share a UDP port with another dnsmasq, and get only some of the queries.
        if why := port.why_taken(self._address):
            raise ServiceFailed(why)
        await self._inner.start(tenure)
        if failure := await first(self._inner.failed, self._await_ready):
            raise failure

    async def _await_ready(self) -> None:
        while True:
            await sleep(self._clock, READY_POLL_SECONDS)
            with suppress(OSError, ValueError):
                self._pid = dnsmasq.read_pid(self._directory)
                if await self._answerer() is not Answerer.NOBODY:  # `_check` finds an intruder.
                    return

    async def failed(self) -> ServiceFailed:
        watches = self._watch_upstreams, self._closed_groups.run
        failure = await first(self._inner.failed, self._follow_changes, self._check, *watches)
        assert failure is not None
        return failure

    async def _follow_changes(self) -> ServiceFailed:
        """Each change of the settings or of the devices gives the tunnel a new admission."""
        while True:
            await tick(self._clock, FOLLOW_SECONDS)
            _, admission = self._tunnel.in_force
            before = self.dns
            is_reordered = self._in_order(before) != self._ordered
            is_outdated = admission is not self._admission or is_reordered
            try:
                if is_outdated and await self._write_files():
                    self._load_files(before)
            except (OSError, NefiaError) as error:
                return ServiceFailed(f"its names cannot be updated: {error}")

    def _load_files(self, before: TunnelDns) -> None:
        """Make dnsmasq use the new files. Raises OSError and NefiaError.

        dnsmasq keeps an unanswered query across SIGHUP. When a device asks the same again, it goes
        to the upstreams of the domain that matched the first time. So an internal name whose domain
        has just got upstreams of its own would go to the public ones.

        A server's new name needs no restart. A query that is pending may still get the upstream's
        answer, which is no worse than the same answer in the device's cache.
        """
        if before.upstreams_by_domain.keys() != self.dns.upstreams_by_domain.keys():
            self._restart("its forwarded domains have changed")
        elif dnsmasq.order_option(before) != dnsmasq.order_option(self.dns):
            self._restart("its number of upstreams has changed")
        else:
            os.kill(self._pid, signal.SIGHUP)

    async def _write_files(self) -> bool:
        """Return whether they have changed. Raises OSError."""
        tunnel = self._tunnel
        hub, admission = tunnel.in_force
        file = FilePeers(hub, tunnel.overrides)
        directory = PeerDirectory(tunnel.config.name, file, tunnel.store.registry())
        dns = directory.dns or self.dns  # After `off`, the service is about to be removed.
        ordered = self._in_order(dns)

        def generate() -> dict[str, str]:
            names = Names(published_names.resolved(dns, directory.policy), directory.held_names())
            return {
                dnsmasq.HOSTS: dnsmasq.hosts_file(names, hub.addresses, admission.peers.values()),
                dnsmasq.SERVERS: dnsmasq.servers_file(ordered, hub.addresses, self._version),
            }

        files = await trio.to_thread.run_sync(generate, abandon_on_cancel=True)
        has_changed = files != self._files
        if has_changed:
            dnsmasq.write(self._directory, files)  # /run is in memory.
        self.dns = dns
        self._admission = admission
        self._ordered = ordered
        self._files = files
        return has_changed

    def _in_order(self, dns: TunnelDns) -> TunnelDns:
        return upstreams.in_order(dns, self._findings, self._failed_upstreams)

    async def _check(self) -> ServiceFailed:
        """Return once dnsmasq is silent although the tunnel is up, as when it hangs.

        BIND can bind the same UDP port later, and then gets the queries.

        A flooded dnsmasq loses queries too, but keeps the kernel busy. It gets more time, or one
        device could move the hub.
        """
        now = self._clock.now
        answered_at = busy_at = now()
        answerer = Answerer.DNSMASQ
        while now() < min(busy_at + HUNG_SECONDS, answered_at + FLOODED_SECONDS):
            await tick(self._clock, CHECK_SECONDS)
            has_link = self._tunnel.is_up and link_exists(self._tunnel.config.interface)
            before = _kernel_ticks(self._pid)
            answerer = await self._answerer() if has_link else Answerer.DNSMASQ
            if answerer is Answerer.DNSMASQ:
                answered_at = busy_at = now()
            elif answerer is Answerer.NOBODY and _kernel_ticks(self._pid) != before:
                busy_at = now()
        if answerer is Answerer.ANOTHER:
            return ServiceFailed(f"another name server answers at {self._address}")
        return ServiceFailed(f"dnsmasq does not answer at {self._address}")

    @property
    def _address(self) -> str:
        """The tunnel's file may have got another address since `on`."""
        own = [str(each.ip) for each in self._tunnel.in_force[0].addresses]
        return own[0] if own and self.dns.address not in own else self.dns.address

    async def _answerer(self) -> Answerer:
        address = self._address
        try:
            answer = await upstreams.ask(self._clock, address, self.dns.full_name(HUB))
        except OSError:
            return Answerer.NOBODY
        return Answerer.DNSMASQ if address in answer.addresses else Answerer.ANOTHER

    async def _watch_upstreams(self) -> None:
        watch = UpstreamWatch(self._clock)
        while True:
            asked = upstreams.upstreams_of(self.dns)
            found = await watch.round(self._ordered, self._failed_upstreams)
            if asked != upstreams.upstreams_of(self.dns):
                continue
            best = upstreams.improved(self._memory.best_grades, found)
            self._findings = found
            self._failed_upstreams = upstreams.failures(found, best)
            with suppress(NefiaError):  # The next round tries again.
                await self._memory.store_best_grades(best)
            await tick(self._clock, ROUND_SECONDS)

    @property
    def is_current(self) -> bool:
        """Whether dnsmasq's files have all that the tunnel has."""
        return self._tunnel.in_force[1] is self._admission

    async def stop(self, reason: str) -> None:
        await self._inner.stop(reason)
        dnsmasq.remove(self._directory)

    def fence(self) -> None:
        self._inner.fence()

    def adopt(self, config: ServiceConfig) -> bool:
        raise AssertionError("a companion is not in nefia.yaml")

    async def refresh(self) -> bool:
        return True

    async def reload(self) -> str | None:
        """dnsmasq reads its files again."""
        try:
            os.kill(self._pid, signal.SIGHUP)
        except OSError as error:
            raise ServiceFailed(f"dnsmasq takes no signal: {error.strerror}") from None
        return None

    def status(self) -> ServiceDetail:
        remarks = upstreams.remarks(self.dns, self._findings, self._failed_upstreams)
        return self._inner.status().with_remarks(*remarks, *self._closed_groups.remarks)


def _kernel_ticks(pid: int) -> int:
    """Return the `stime` of proc_pid_stat(5), or 0 if the process is gone."""
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[12])
    return 0

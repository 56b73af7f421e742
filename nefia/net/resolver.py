"""Resolves the members' host names, and remembers their last addresses.

Each use of a name starts a lookup, unless one is under way. A name with remembered addresses waits
only briefly for it, so a name server that fails or hangs neither parts the members nor delays a
failover. An outdated address is safe, because the handshake checks who answers.
"""

import errno
import math
import socket
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TypeAlias

import structlog
import trio
from attrs import Factory, define
from trio.abc import AsyncResource, Listener, Stream

from nefia.base.clock import LogThrottle, NodeClock, sleep
from nefia.base.streams import Network, split_address
from nefia.base.text import format_address, ip_of, parse_address

PATIENCE_SECONDS = 0.02
"""How long after the start of a lookup the remembered addresses are used instead."""
FIRST_PATIENCE_SECONDS = 1.0
"""The same for a name's first lookup in this process, when its addresses may be very old."""
OVERDUE_SECONDS = 1.5
"""A lookup has failed after this long, which is before a dial times out and hides the cause. Its
answer still counts when it comes."""
NEXT_ADDRESS_SECONDS = 0.25
"""How long a dial goes on alone before the name's next address is tried too (RFC 8305)."""
MAX_NAMES = 64
"""The limit on remembered names, and on the threads that wait for a name server."""

LookUp: TypeAlias = Callable[[str], Awaitable[Sequence[str]]]
"""Returns a name's IP addresses, at least one. Raises OSError."""

_log = structlog.get_logger("nefia.net")


def system_look_up() -> LookUp:
    """Return the C library's resolver. If it hangs, it takes none of the disk's threads."""
    threads = trio.CapacityLimiter(MAX_NAMES)

    async def look_up(host: str) -> list[str]:
        return await trio.to_thread.run_sync(_ips_of, host, abandon_on_cancel=True, limiter=threads)

    return look_up


def _ips_of(host: str) -> list[str]:
    try:
        found = [each[4] for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except UnicodeError as error:
        raise OSError(errno.EINVAL, "it is not a host name") from error
    return [f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else str(at[0]) for at in found]


def hosts_of(addresses: Iterable[str]) -> list[str]:
    """Return the host of each valid `host:port`. A faulty leader can commit any address."""
    hosts = []
    for address in addresses:
        with suppress(ValueError):
            hosts.append(parse_address(address)[0])
    return [*dict.fromkeys(hosts)]


@define
class _Name:
    ips: tuple[str, ...] = ()
    """The last answer. A failed lookup leaves it alone."""
    failure: OSError | None = None
    """Why the latest lookup has failed, or None if it has not."""
    lookup: trio.Event | None = None
    """The lookup that is under way, if any. It is set when that ends or is overdue."""
    began_at: float = -math.inf
    """When the latest lookup began."""
    patient_until: float = -math.inf
    """Until when that lookup is worth waiting for, although `ips` are known."""
    watchers: set[trio.CancelScope] = Factory(set)
    """These are cancelled when `ips` change."""


class Resolver:
    """The last addresses of each name. An IP address in place of a name resolves to itself."""

    def __init__(self, clock: NodeClock, look_up: LookUp | None = None) -> None:
        self.on_change: Callable[[], None] = lambda: None
        """Called when `remembered` has changed."""
        self._clock = clock
        self._look_up = look_up or system_look_up()
        self._names: dict[str, _Name] = {}
        self._log_throttle = LogThrottle(clock)

    def remember(self, known: Mapping[str, Sequence[str]]) -> None:
        """Take over what an earlier process has `remembered`."""
        for host, ips in known.items():
            self._name(host).ips = tuple(ips)

    def remembered(self) -> dict[str, list[str]]:
        return {host: [*name.ips] for host, name in self._names.items() if name.ips}

    def known(self, host: str) -> tuple[str, ...]:
        """Return the last addresses of `host`, if any, without a lookup."""
        return (host,) if ip_of(host) else self._names.get(host, _Name()).ips

    def refresh(self, hosts: Iterable[str]) -> None:
        """Start lookups, and do not wait for them."""
        for host in hosts:
            if not ip_of(host):
                self._start_lookup(host)

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the current addresses of `host`, or else the last ones.

        If there are none, raises an OSError that names the lookup.
        """
        if ip_of(host):
            return (host,)
        name, lookup = self._start_lookup(host)
        with self._clock.deadline_scope(name.patient_until if name.ips else math.inf):
            await lookup.wait()
        if not name.ips:
            assert name.failure is not None
            raise socket.gaierror(name.failure.errno, _failure_text(host, name.failure))
        return name.ips

    @contextmanager
    def cancel_on_change(self, scope: trio.CancelScope, hosts: Collection[str]) -> Iterator[None]:
        """Within the block, cancel `scope` when one of `hosts` gets other addresses."""
        names = [self._name(host) for host in hosts if not ip_of(host)]
        for name in names:
            name.watchers.add(scope)
        try:
            yield
        finally:
            for name in names:
                name.watchers.discard(scope)

    def problem(self, host: str) -> str:
        """Return why the latest lookup of `host` failed and what is used instead, or ""."""
        name = self._names.get(host)
        if name is None or name.failure is None:
            return ""
        instead = f"; using its last address, {', '.join(name.ips)}" if name.ips else ""
        return _failure_text(host, name.failure) + instead

    async def listen[R: AsyncResource](
        self, host: str, listen_at: Callable[[str], Awaitable[Sequence[R]]]
    ) -> list[R]:
        """Return the listeners on all addresses of `host` that this kernel supports.

        Raises OSError, and then leaves none open.
        """
        listeners: list[R] = []
        try:
            ips = await self.resolve(host)
            for number, ip in enumerate(ips, 1):
                try:
                    listeners += await listen_at(ip)
                except OSError as error:
                    all_have_failed = number == len(ips) and not listeners
                    if error.errno != errno.EAFNOSUPPORT or all_have_failed:
                        raise
        except BaseException:
            await _close_all(listeners)
            raise
        return listeners

    def _name(self, host: str) -> _Name:
        if host not in self._names and len(self._names) >= MAX_NAMES:
            names = self._names
            # One without addresses is forgotten first, then the longest unused.
            del names[min(names, key=lambda each: (bool(names[each].ips), names[each].began_at))]
        return self._names.setdefault(host, _Name())

    def _start_lookup(self, host: str) -> tuple[_Name, trio.Event]:
        name = self._name(host)
        if name.lookup is None:
            patience = FIRST_PATIENCE_SECONDS if name.began_at == -math.inf else PATIENCE_SECONDS
            name.lookup = trio.Event()
            name.began_at = self._clock.now()
            name.patient_until = name.began_at + patience
            # A lookup outlives its callers, or a slow name server's answer would never be used.
            trio.lowlevel.spawn_system_task(self._run_lookup, host, name, name.lookup)
        return name, name.lookup

    async def _run_lookup(self, host: str, name: _Name, done: trio.Event) -> None:
        async def report_silence() -> None:
            await sleep(self._clock, OVERDUE_SECONDS)
            if name.lookup is done:
                self._failed(host, name, OSError(socket.EAI_AGAIN, "no name server answers"))
                done.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_silence)
            try:
                ips = await self._look_up(host)
            except OSError as error:
                self._failed(host, name, error)
            else:
                self._answered(host, name, tuple(dict.fromkeys(ips)))
            name.lookup = None
            done.set()
            nursery.cancel_scope.cancel()

    def _failed(self, host: str, name: _Name, error: OSError) -> None:
        is_new = name.failure is None
        name.failure = error
        if is_new and self._log_throttle.should_log(f"{host} fails"):
            _log.warning("name_not_resolved", reason=self.problem(host))

    def _answered(self, host: str, name: _Name, ips: tuple[str, ...]) -> None:
        has_changed = set(ips) != set(name.ips)  # Name servers rotate the order.
        is_news = name.failure is not None or (has_changed and name.ips)
        if is_news and self._log_throttle.should_log(f"{host} is {sorted(ips)}"):
            _log.info("name_resolved", name=host, addresses=", ".join(ips))
        name.ips = ips
        name.failure = None
        if has_changed:
            for scope in name.watchers:
                scope.cancel()
            self.on_change()


async def _close_all(resources: Iterable[AsyncResource]) -> None:
    with trio.CancelScope(shield=True):
        for resource in resources:
            await trio.aclose_forcefully(resource)


def _failure_text(host: str, error: OSError) -> str:
    return f"cannot resolve {host}: {error.strerror or error}"


class ResolvingNetwork:
    """A `Network` that resolves names with a `Resolver`, and gives another only IP addresses."""

    def __init__(self, network: Network, resolver: Resolver, clock: NodeClock) -> None:
        self._network = network
        self._resolver = resolver
        self._clock = clock

    async def dial(self, address: str) -> Stream:
        host, port = split_address(address)
        if ip_of(host):
            return await self._network.dial(address)
        ips = await self._resolver.resolve(host)
        while True:
            # The lookup may end after the dial has begun, and say that the member has moved.
            with trio.CancelScope() as scope, self._resolver.cancel_on_change(scope, [host]):
                return await self._dial_any([format_address(ip, port) for ip in ips])
            ips = self._resolver.known(host) or ips

    async def _dial_any(self, addresses: Sequence[str]) -> Stream:
        """Return the first connection. The error is a refusal only if every address refused."""
        streams: list[Stream] = []
        errors: list[OSError] = []

        async def attempt(address: str, failed: trio.Event) -> None:
            try:
                streams.append(await self._network.dial(address))
                nursery.cancel_scope.cancel()
            except OSError as error:
                errors.append(error)
                failed.set()

        try:
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    failed = trio.Event()
                    nursery.start_soon(attempt, address, failed)
                    with self._clock.deadline_scope(self._clock.now() + NEXT_ADDRESS_SECONDS):
                        await failed.wait()
            if streams:
                return streams.pop(0)
        finally:
            await _close_all(streams)
        raise min(errors, key=lambda error: isinstance(error, ConnectionRefusedError))

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        host, port = split_address(bind_addr)
        return await self._resolver.listen(
            host, lambda ip: self._network.listen(format_address(ip, port))
        )

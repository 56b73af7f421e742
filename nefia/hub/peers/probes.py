"""The short-lived peers with which `nefia tunnel test` tries a client's path.

A probe exists only in the memory of the running hub. So it needs no record and no revocation, and
a crash or a failover leaves nothing of it. It is not part of the `Admission`, from which the lists,
the warnings and the connection log derive.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from ipaddress import ip_interface

import trio
from attrs import evolve, frozen

from nefia.api.hub.probes import PROBE_SECONDS
from nefia.base.clock import NodeClock
from nefia.base.errors import Overloaded
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer
from nefia.hub.link.routes import routed_networks
from nefia.hub.peers.admission import Admission
from nefia.state.tunnels.validation import overlap

MAX_PROBES = 8
"""The most tests that run at a time in one tunnel."""


@frozen
class _Probe:
    peer: WireguardPeer
    device_key: str
    """The device whose group it has, and with which it ends. It is "" for none."""
    ends_at: float


class Probes:
    """The probes of one tunnel."""

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._probes: dict[str, _Probe] = {}
        self._last: tuple[Admission, tuple[_Probe, ...], Admission] | None = None
        """The last inputs and the result of `beside`. The enforcer compares that by identity."""
        self.on_link: Mapping[str, WireguardPeer] = {}
        """The probes that the link was last given, by public key."""
        self.announce: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Tells the watch of answers about a new probe. Call it before that probe can send."""

    def add(self, public_key: str, addresses: tuple[str, ...], device_key: str) -> None:
        """Raises Overloaded."""
        if len(self._current()) >= MAX_PROBES:
            raise Overloaded(
                f"{MAX_PROBES} tests of this tunnel are running",
                hint=f"run it again in {PROBE_SECONDS} s",
            )
        peer = WireguardPeer(
            public_key=public_key,
            name="nefia tunnel test",
            allowed_ips=tuple(map(ip_interface, addresses)),
        )
        self._probes[public_key] = _Probe(peer, device_key, self._clock.now() + PROBE_SECONDS)

    def remove(self, public_key: str) -> None:
        self._probes.pop(public_key, None)

    def clear(self) -> None:
        self._probes = {}
        self._last = None
        self.on_link = {}

    def networks(self) -> set[str]:
        """Return the addresses that probes hold, each as a network."""
        return {network for each in self._current() for network in each.peer.networks}

    def addresses(self) -> frozenset[bytes]:
        """Return the packed addresses of the probes, with those that the link still has."""
        peers = (*(each.peer for each in self._current()), *self.on_link.values())
        return frozenset(each.ip.packed for peer in peers for each in peer.allowed_ips)

    def hidden_in[T](self, by_key: Mapping[str, T]) -> Mapping[str, T]:
        """Return what was read from the link, without the probes."""
        if not self.on_link:
            return by_key
        return {key: value for key, value in by_key.items() if key not in self.on_link}

    async def beside(self, admission: Admission, hub: TunnelFile) -> Admission:
        """Return what the link is to get: the admitted peers and the probes."""
        probes = self._current()
        if not probes:
            self._last = None
            self.on_link = {}
            return admission
        if self._last is None or self._last[0] is not admission or self._last[1] != probes:
            joined = await trio.to_thread.run_sync(_joined, admission, probes, hub)
            self._last = admission, probes, joined
        joined = self._last[2]
        self.on_link = {key: joined.peers[key] for key in joined.peers.keys() - admission.peers}
        return joined

    def _current(self) -> tuple[_Probe, ...]:
        now = self._clock.now()
        self._probes = {key: each for key, each in self._probes.items() if now < each.ends_at}
        return tuple(self._probes.values())


def _joined(admission: Admission, probes: tuple[_Probe, ...], hub: TunnelFile) -> Admission:
    restriction = admission.restriction
    peers = {}
    groups: dict[str, str | None] = {}
    for probe in _still_valid(admission, probes):
        peers[probe.peer.public_key] = probe.peer
        groups |= dict.fromkeys(probe.peer.networks, _group_of(probe, admission))
    return evolve(
        admission,
        peers={**admission.peers, **peers},
        routes=admission.routes | routed_networks(hub, peers.values()),
        restriction=restriction and evolve(restriction, groups={**restriction.groups, **groups}),
    )


def _still_valid(admission: Admission, probes: tuple[_Probe, ...]) -> Iterator[_Probe]:
    """A probe ends with its device, and gives way to a peer that has got its key or its address."""
    networks = [each for peer in admission.peers.values() for each in peer.networks]
    held = [each for each in networks if not each.endswith("/0")]
    for probe in probes:
        if probe.device_key and probe.device_key not in admission.peers:
            continue
        if probe.peer.public_key in admission.known:
            continue
        if not any(overlap(own, other) for own in probe.peer.networks for other in held):
            yield probe


def _group_of(probe: _Probe, admission: Admission) -> str | None:
    """Return the group as `Restriction.groups` has it, in which None reaches nothing."""
    if admission.restriction is None or not probe.device_key:
        return ""
    networks = admission.peers[probe.device_key].networks
    return admission.restriction.groups.get(min(networks, default=""))

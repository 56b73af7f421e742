"""Configures the link that the guard has created: its key, port, addresses and peers.

A peer is always added together with its endpoint. A packet for a peer without one makes
wireguard-go start a handshake that goes nowhere, and it starts no other for 5 s.

Nothing here checks the lease: once the guard has deleted the link, there is nothing to change.
"""

import errno
import json
import os
import socket
from base64 import b64encode
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from functools import partial
from itertools import batched

import trio
from attrs import evolve, field, frozen

from nefia.api.services import Traffic
from nefia.base.execute import Execute, execute
from nefia.base.text import format_second, parse_address
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer
from nefia.hub.link.nesting import inner_first, is_router
from nefia.state.records import PeerSighting
from nefia.state.tunnels.validation import is_endpoint

OVERHEAD_BYTES = 80
"""IPv6, UDP and WireGuard add this much to a packet."""
ETHERNET_MTU = 1500
USUAL_MTU = ETHERNET_MTU - OVERHEAD_BYTES
BATCH_PEERS = 200
"""wireguard-go takes no other command while it adds peers, and needs 60 ms for this many."""

AfterBatch = Callable[[], Awaitable[None]]

_PEER_FIELDS = 8
_KEY_BYTES = 32
_NONE = "(none)"
_NO_KEY = "A" * 43 + "="
_IP_MTU, _IPV6_MTU = 14, 24  # ip(7), ipv6(7)


@frozen(kw_only=True)
class PeerStatus:
    """One peer in the output of `wg show INTERFACE dump`."""

    public_key: str
    endpoint: str
    """Empty if wg knows none."""
    latest_handshake: int
    """Unix time in seconds, or 0 if there was no handshake."""
    received_bytes: int
    sent_bytes: int
    networks: frozenset[str] = frozenset()
    """The peer's allowed IPs."""
    preshared_key: str = field(default="", repr=False)
    keepalive: str = ""
    """The interval in seconds, or "" if it is off."""

    def is_silent_since(self, before: PeerStatus) -> bool:
        """Return whether the hub has sent something since `before`, and has received nothing."""
        return self.sent_bytes > before.sent_bytes and self.received_bytes == before.received_bytes

    def traffic(self, name: str) -> Traffic:
        handshake = self.latest_handshake
        return Traffic(
            name=name,
            public_key=self.public_key,
            endpoint=self.endpoint or None,
            latest_handshake=format_second(handshake) if handshake else None,
            received_bytes=self.received_bytes,
            sent_bytes=self.sent_bytes,
        )


def parse_dump(text: str, known: Mapping[str, PeerStatus] = frozendict()) -> dict[str, PeerStatus]:
    """Parse the peers of `wg show INTERFACE dump`, and return them by their lines.

    `known` is an earlier result, since most lines stay the same. The first line describes the
    interface. Lines in another format, which a later wg may write, are skipped.
    """
    parsed = ((line, known.get(line) or _peer_in(line)) for line in text.splitlines()[1:])
    return {line: peer for line, peer in parsed if peer}


def _peer_in(line: str) -> PeerStatus | None:
    fields = line.split("\t")
    if len(fields) != _PEER_FIELDS:
        return None
    public_key, secret, endpoint, networks, handshake, received, sent, keepalive = fields
    return PeerStatus(
        public_key=public_key,
        endpoint="" if endpoint == _NONE else endpoint,
        latest_handshake=int(handshake),
        received_bytes=int(received),
        sent_bytes=int(sent),
        networks=frozenset(() if networks == _NONE else networks.split(",")),
        preshared_key="" if secret == _NONE else secret,
        keepalive="" if keepalive == "off" else keepalive,
    )


def link_exists(interface: str) -> bool:
    try:
        return bool(socket.if_nametoindex(interface))
    except OSError as error:
        return error.errno not in (None, errno.ENODEV)  # Such as too many open files.


def link_index(interface: str) -> int | None:
    with suppress(OSError):
        return socket.if_nametoindex(interface)
    return None


class Device:
    """One link, for as long as it is up. Only one task may use it at a time.

    `keepalive` is the interval in seconds for peers with which the hub starts a handshake. Methods
    raise OSError. Secrets go through pipes, never into a command line.
    """

    def __init__(self, name: str, keepalive: int, run: Execute = execute) -> None:
        self._name = name
        self._index = link_index(name)
        self._keepalive = str(keepalive)
        self._run = run
        self.port: int | None = None
        """The listen port that the link had when its peers were last read."""
        self._configured: Mapping[str, WireguardPeer] = {}
        """What wg was last told, by public key."""
        self._parsed: Mapping[str, PeerStatus] = {}
        """The last result of `parse_dump`."""
        self._staged: set[str] = set()
        """Peers with an endpoint whose keepalive is off. The next `set_peers` calls them."""
        self._awaiting_endpoint: set[str] = set()
        """Peers whose keepalive is held back until their endpoint is known."""
        self._awaiting_call: frozenset[str] = frozenset()
        """Peers whose keepalive wg has as off, because it was not their turn to be called.

        The roll call decides whose turn it is, and never learns whether wg has obeyed. If wg fails,
        the next `set_peers` finds here which calls it has to make up for.
        """

    async def bring_up(self, hub: TunnelFile) -> int:
        """Apply the [Interface] of `hub`. Returns the link's MTU."""
        own = {"PrivateKey": hub.private_key, "ListenPort": hub.listen_port, "FwMark": hub.fwmark}
        await self._add(_section("Interface", own))
        known = hub.mtu or _mtu_towards(hub.peers)
        lines = [f"address add {address} dev {self._name}\n" for address in hub.addresses]
        lines.append(f"link set dev {self._name} mtu {known or USUAL_MTU} up\n")
        # The same run of ip shows whether the usual MTU is right, as it mostly is.
        lines.append("" if known else "link show\nroute show default\n")
        said = await self._run(("ip", "-json", "-batch", "-"), "".join(lines))
        mtu = known or default_route_mtu(said) - OVERHEAD_BYTES
        if not known and mtu != USUAL_MTU:
            await self._run(("ip", "-batch", "-"), f"link set dev {self._name} mtu {mtu}\n")
        return mtu

    async def read_peers(self) -> dict[str, PeerStatus]:
        """Return the link's peers by public key."""
        text = await self._show("dump")
        port = "".join(text.split("\t", 3)[2:3])
        self.port = int(port) if port.isdecimal() else None
        self._parsed = await _in_thread(partial(parse_dump, text, self._parsed))
        return {peer.public_key: peer for peer in self._parsed.values()}

    async def handshakes(self) -> dict[str, bool]:
        """Return whether each peer has had a handshake, by public key.

        With many peers, this costs much less than `read_peers`.
        """
        lines = (await self._show("latest-handshakes")).splitlines()
        return {line.partition("\t")[0]: not line.endswith("\t0") for line in lines}

    async def changed_by_others(self, present: Mapping[str, PeerStatus]) -> set[str]:
        """Return the keys of the peers that are not as this device has left them."""
        told = self._configured

        def compare() -> set[str]:
            keys = told.keys() | present.keys()
            return {key for key in keys if not is_as_told(told.get(key), present.get(key))}

        return await _in_thread(compare)

    async def identity(self) -> tuple[str, int]:
        """Return the private key and the listen port that the link has now."""
        private_key, _, port, *_ = (await self._show("dump")).split("\t", 3)
        return "" if private_key == _NONE else private_key, int(port)

    async def _show(self, what: str) -> str:
        """Each correction of the peers begins here, and must not reach somebody else's link."""
        if self._index and link_index(self._name) not in (None, self._index):
            raise OSError(f"another link has replaced {self._name}")
        return await self._run(("wg", "show", self._name, what), "")

    async def set_key(self, private_key: str) -> None:
        await self._run(("wg", "set", self._name, "private-key", "/dev/stdin"), private_key)

    async def remove(self, keys: Collection[str]) -> None:
        if keys:
            self._forget(keys)
            await self._set(dict.fromkeys(keys, ("remove",)))

    def _forget(self, keys: Container[str]) -> None:
        self._configured = {key: it for key, it in self._configured.items() if key not in keys}

    async def _set(self, changes: Mapping[str, tuple[str, ...]]) -> None:
        if words := [word for key in sorted(changes) for word in ("peer", key, *changes[key])]:
            await self._run(("wg", "set", self._name, *words), "")

    async def stage(
        self,
        wanted: Mapping[str, WireguardPeer],
        dormant: Iterable[str],
        sightings: Mapping[str, PeerSighting],
        *,
        with_keepalives: bool,
    ) -> dict[str, WireguardPeer]:
        """Add the peers so that PostUp can see them, and return them as they were added.

        Unless `with_keepalives` is set, no handshake starts yet, since the hooks may still set a
        key or open the firewall. `dormant` are the disabled and expired keys. A hook that gives
        every peer a preshared key has to find them too, so they are added with a random preshared
        key and without networks.
        """

        def compose() -> tuple[dict[str, WireguardPeer], str]:
            unknown = b64encode(os.urandom(_KEY_BYTES)).decode()
            staged = {
                key: WireguardPeer(public_key=key, name="", preshared_key=unknown)
                for key in dormant
            }
            for key, peer in wanted.items():
                endpoint = _last_endpoint(sightings, key) or peer.endpoint
                keepalive = peer.keepalive if with_keepalives else ""
                staged[key] = evolve(peer, endpoint=endpoint, keepalive=keepalive)
            return staged, "".join(_peer_sections(staged, sightings, clears_key=False))

        staged, sections = await _in_thread(compose)
        await self._add(sections)
        self._configured = staged
        self._staged = {key for key, peer in staged.items() if peer.endpoint}
        return staged

    async def set_peers(
        self,
        wanted: Mapping[str, WireguardPeer],
        present: Mapping[str, PeerStatus],
        sightings: Mapping[str, PeerSighting],
        uncalled: frozenset[str] = frozenset(),
        first: Sequence[str] = (),
        after_batch: AfterBatch | None = None,
    ) -> None:
        """Add or correct the `wanted` peers, and leave those alone that are already right.

        The hub starts a handshake with each new peer that is in `sightings`, as soon as it is not
        in `uncalled`. The peers in `first` are written before the others are even looked at.
        With `after_batch`, the peers are written in batches, and it is awaited after each. It may
        use this device for the peers in `first`. All three mappings are by public key.
        """
        # Their turn has come, but `send_keepalives` has not got to them.
        self._staged |= self._awaiting_call - uncalled
        self._awaiting_call = uncalled
        urgent = [key for key in first if key in wanted]
        # A router waits for the peers inside its networks, and nobody else should wait with it.
        routers = [key for key in urgent if is_router(wanted[key])]
        hosts = [key for key in urgent if key not in routers]
        rest = wanted
        for keys in filter(None, (hosts, routers)):
            with_inner = await _in_thread(partial(inner_first, keys, wanted))
            early = {key: rest[key] for key in with_inner if key in rest}
            await self.add_peers(early, present, sightings, after_batch)
            rest = {key: peer for key, peer in rest.items() if key not in early}
        await self._write(rest, present, sightings, after_batch)
        self._configured = wanted
        self._staged = set()

    async def add_peers(
        self,
        peers: Mapping[str, WireguardPeer],
        present: Mapping[str, PeerStatus],
        sightings: Mapping[str, PeerSighting],
        after_batch: AfterBatch | None = None,
    ) -> None:
        """Write some of the wanted peers, while `set_peers` is under way."""
        await self._write(peers, present, sightings, after_batch)
        self._configured = {**self._configured, **peers}

    async def _write(
        self,
        wanted: Mapping[str, WireguardPeer],
        present: Mapping[str, PeerStatus],
        sightings: Mapping[str, PeerSighting],
        after_batch: AfterBatch | None,
    ) -> None:
        def compose() -> tuple[set[str], set[str], list[str]]:
            due = dict(self._updates(wanted, present, sightings))
            held = set()
            for key, peer in due.items():
                # A keepalive without an endpoint would start a handshake that goes nowhere.
                has_endpoint = peer.endpoint or (key in present and present[key].endpoint)
                if key in self._awaiting_call:
                    due[key] = evolve(peer, keepalive="")
                elif peer.keepalive and not has_endpoint:
                    due[key] = evolve(peer, keepalive="")
                    held.add(key)
            return set(due), held, _peer_sections(due, sightings, clears_key=True)

        due, held, sections = await _in_thread(compose)
        if due:
            # If wg fails halfway, the state of these peers is unknown.
            self._forget(due)
        if after_batch is None:
            await self._add("".join(sections))
        else:
            for some in batched(sections, BATCH_PEERS):
                await self._add("".join(some))
                await after_batch()
        self._awaiting_endpoint = (self._awaiting_endpoint - due) | held

    def _updates(
        self,
        wanted: Mapping[str, WireguardPeer],
        present: Mapping[str, PeerStatus],
        sightings: Mapping[str, PeerSighting],
    ) -> Iterator[tuple[str, WireguardPeer]]:
        """Yield each peer that has to be written, as it should be written."""
        for key, peer in wanted.items():
            status = present.get(key)
            if status is None:
                yield key, self._with_handshake(peer, _last_endpoint(sightings, key))
            elif key in self._staged:
                heard = (
                    status.endpoint if status.latest_handshake else _last_endpoint(sightings, key)
                )
                yield key, self._with_handshake(peer, heard)
            elif self._differs(peer, status):
                yield key, _keeping_roamed_endpoint(peer, self._configured.get(key), status)

    def _differs(self, peer: WireguardPeer, status: PeerStatus) -> bool:
        return (
            not is_as_told(peer, status)
            or not _is_equivalent(self._configured.get(peer.public_key), peer)
            or (peer.public_key in self._awaiting_endpoint and bool(status.endpoint))
        )

    async def _add(self, sections: str) -> None:
        if sections:
            await self._run(("wg", "addconf", self._name, "/dev/stdin"), sections)

    async def send_keepalives(self, keys: Iterable[str]) -> None:
        """Send a packet to each of these peers. Without a session, that starts a handshake.

        WireGuard sends a keepalive at once only when its interval changes from off to on. That
        needs `wg set`, since each [Peer] of `wg addconf` first takes the peer's networks away.
        """
        peers = [self._configured[key] for key in keys if key in self._configured]
        intervals = {each.public_key: each.keepalive or self._keepalive for each in peers}
        are_on = intervals.keys() - self._awaiting_call
        self._awaiting_call = self._awaiting_call.difference(intervals)
        self._staged |= intervals.keys()  # If wg fails, `set_peers` turns them on again.
        await self._set(dict.fromkeys(are_on, ("persistent-keepalive", "off")))
        await self._set({key: ("persistent-keepalive", it) for key, it in intervals.items()})
        self._staged -= intervals.keys()

    def abandon_last_endpoints(self, present: Mapping[str, PeerStatus]) -> None:
        """Have `set_peers` restore the configured endpoint of peers that have not answered."""
        silent = {key: it.endpoint for key, it in present.items() if not it.latest_handshake}
        self._configured = {
            key: peer
            for key, peer in self._configured.items()
            if key not in silent or peer.endpoint in ("", silent[key])
        }

    def return_to_endpoints(self, lost: Iterable[PeerStatus]) -> None:
        """Have `set_peers` restore the configured endpoint of these peers, if they have left it."""
        self._configured = dict(self._configured) | {
            each.public_key: evolve(self._configured[each.public_key], endpoint=each.endpoint)
            for each in lost
            if each.public_key in self._configured and each.endpoint
        }

    def _with_handshake(self, peer: WireguardPeer, endpoint: str) -> WireguardPeer:
        """Give the peer this endpoint and a keepalive. An endpoint alone starts no handshake."""
        if not endpoint:
            return peer
        return evolve(peer, endpoint=endpoint, keepalive=peer.keepalive or self._keepalive)


def _last_endpoint(sightings: Mapping[str, PeerSighting], key: str) -> str:
    """Accept only an IP address and a port, since another node wrote the value and wg gets it."""
    endpoint = sightings[key].endpoint if key in sightings else ""
    return endpoint if is_endpoint(endpoint) else ""


def _mtu_towards(peers: Iterable[WireguardPeer]) -> int | None:
    """Return the link's MTU that suits all endpoints, as wg-quick does, or None without any."""
    hosts = {parse_address(peer.endpoint)[0] for peer in peers if is_endpoint(peer.endpoint)}
    return min((mtu - OVERHEAD_BYTES for mtu in map(_path_mtu, hosts) if mtu), default=None)


def default_route_mtu(said: str) -> int:
    """Return the default route's MTU, from ip's JSON for `link show` and `route show default`."""
    with suppress(ValueError, LookupError):
        links, routes = map(json.loads, said.splitlines())
        route = routes[0]
        limits = [each["mtu"] for each in route.get("metrics", ()) if "mtu" in each]
        name = route.get("nexthops", [route])[0]["dev"]
        return int([*limits, *(each["mtu"] for each in links if each["ifname"] == name)][0])
    return ETHERNET_MTU


def _path_mtu(host: str) -> int | None:
    """Return the MTU towards a host, or None without a route.

    Connecting a UDP socket looks up the route and sends nothing.
    """
    is_ipv6 = ":" in host
    family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
    option = (socket.IPPROTO_IPV6, _IPV6_MTU) if is_ipv6 else (socket.IPPROTO_IP, _IP_MTU)
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 1))
        return probe.getsockopt(*option)
    return None


def is_as_told(peer: WireguardPeer | None, status: PeerStatus | None) -> bool:
    """Compare what decides a peer's access. None stands for a peer that is absent."""
    if peer is None or status is None:
        return peer is None and status is None
    secret = "" if peer.preshared_key == _NO_KEY else peer.preshared_key  # wg shows zeros as none.
    return (status.networks, status.preshared_key) == (peer.networks, secret)


def _keeping_roamed_endpoint(
    peer: WireguardPeer, given: WireguardPeer | None, status: PeerStatus
) -> WireguardPeer:
    """Leave a connected peer at its current endpoint, unless the configured one has changed."""
    has_moved = given is not None and given.endpoint not in ("", peer.endpoint)
    return evolve(peer, endpoint="") if status.latest_handshake and not has_moved else peer


def _is_equivalent(given: WireguardPeer | None, peer: WireguardPeer) -> bool:
    """Compare two peers as wg sees them, without their names."""
    return given is peer or (given is not None and evolve(given, name=peer.name) == peer)


async def _in_thread[T](work: Callable[[], T]) -> T:
    """Keep the event loop free: with 10,000 peers, it would miss its heartbeats."""
    return await trio.to_thread.run_sync(work, abandon_on_cancel=True)


def _peer_sections(
    peers: Mapping[str, WireguardPeer], sightings: Mapping[str, PeerSighting], *, clears_key: bool
) -> list[str]:
    """Begin with the peers that were heard last, and end with those that cannot be called.

    wireguard-go adds and calls the peers one by one, so each waits for all before it.
    """

    def urgency(key: str) -> tuple[bool, int]:
        sighting = sightings.get(key)
        return bool(peers[key].endpoint), sighting.handshake if sighting else 0

    in_order = inner_first(sorted(peers, key=urgency, reverse=True), peers)
    return [_peer_section(peers[key], clears_key) for key in in_order]


def _peer_section(peer: WireguardPeer, clears_key: bool) -> str:
    values = {
        "PublicKey": peer.public_key,
        "PresharedKey": peer.preshared_key or (_NO_KEY if clears_key else ""),
        "AllowedIPs": ",".join(sorted(peer.networks)),
        "Endpoint": peer.endpoint,
        "PersistentKeepalive": peer.keepalive or "off",
    }
    return _section("Peer", values)


def _section(title: str, values: Mapping[str, object]) -> str:
    return f"[{title}]\n" + "".join([f"{key}={value}\n" for key, value in values.items() if value])

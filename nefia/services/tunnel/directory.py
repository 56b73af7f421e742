"""From what an operator asks of a tunnel's peers to a command, by what only the leader knows: the
tunnel's file and the networks around it. The rest is settled when it is applied (`state.tunnels`).

For a thread: there may be thousands of peers, and names to look up.
"""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_network

from attrs import frozen
from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidArgument, NotFound, ServiceFailed
from nefia.base.text import parse_address
from nefia.config.wg_quick import Hub, HubPeer, name_for
from nefia.raft.configuration import Member
from nefia.state.commands import AddTunnelPeer, RemoveTunnelPeer
from nefia.state.records import PeerState, TunnelPeer
from nefia.state.tunnel_terms import MAX_ALLOWED_IPS, is_key, is_routable, overlap

IP_SECONDS = 2.0
FILE, CLUSTER = "file", "cluster"
PEER_BYTES, NETWORK_BYTES = 512, 48
"""Of one in an answer, at most."""


@frozen
class KnownPeer:
    """One of the file or of the replicated state, as `source` says. No secret is in it."""

    name: str
    public_key: str
    allowed_ips: tuple[str, ...]
    source: str = FILE
    state: PeerState = PeerState.ACTIVE
    has_preshared_key: bool = False
    expires_ms: int = 0

    @classmethod
    def of_file(cls, peer: HubPeer) -> KnownPeer:
        ips = tuple([str(ip.network) for ip in peer.allowed_ips])
        return cls(peer.name, peer.public_key, ips, has_preshared_key=bool(peer.preshared_key))

    @classmethod
    def of_record(cls, peer: TunnelPeer, now: int) -> KnownPeer:
        who = peer.name, peer.public_key, peer.allowed_ips
        return cls(*who, CLUSTER, peer.state(now), bool(peer.sealed_key), peer.expires_ms)

    @property
    def cursor(self) -> str:
        """Its place in a list."""
        return f"{self.name},{self.public_key}"

    @property
    def answer_bytes(self) -> int:
        return PEER_BYTES + NETWORK_BYTES * len(self.allowed_ips)


@frozen
class PeerDirectory:
    """All peers of one tunnel at the time `now` of the state. `records` are by public key."""

    service: str
    hub: Hub
    records: Mapping[str, TunnelPeer]
    now: int

    def peers(self) -> list[KnownPeer]:
        added = [KnownPeer.of_record(each, self.now) for each in self.records.values()]
        return [*self._of_file(), *added]

    def _of_file(self) -> list[KnownPeer]:
        return [KnownPeer.of_file(p) for p in self.hub.peers if p.public_key not in self.records]

    @property
    def networks(self) -> tuple[str, ...]:
        """The tunnel's own, in which there is room for peers."""
        own = [each.network for each in self.hub.addresses if each.network.num_addresses > 1]
        return tuple(filter(is_routable, dict.fromkeys(map(str, own))))

    def removal(self, wanted: str, *, force: bool) -> RemoveTunnelPeer:
        """Of the peer with this name or key. Raises NotFound and Conflict."""
        named = [each for each in self.peers() if wanted in (each.name, each.public_key)]
        for state in PeerState:  # a name is free again when its peer is gone
            found = {each.public_key: each for each in named if each.state is state}
            if len(found) > 1 and state is not PeerState.REMOVED:
                hint = "give its public key, which nefia tunnel list -o wide shows"
                raise Conflict(f"{len(found)} peers of {self.service} have this name", hint=hint)
            if found:
                peer = found[min(found)]
                ips = tuple(filter(is_routable, peer.allowed_ips))[:MAX_ALLOWED_IPS]
                return RemoveTunnelPeer(self.service, peer.name, peer.public_key, ips)
        if force and is_key(wanted):
            return RemoveTunnelPeer(self.service, name_for(wanted), wanted)
        raise NotFound(
            f"{self.service} has no such peer",
            hint="see nefia tunnel list; --force locks out a public key that is not in it",
        )

    def addition(
        self, asked: AddTunnelPeer, preshared_key: str, around: Mapping[str, str]
    ) -> AddTunnelPeer:
        """`asked`, complete. `around`: see `networks_around`. Raises InvalidArgument, Conflict."""
        asked.check()
        if asked.public_key in (self.public_key, self.hub.private_key):
            raise Conflict("this is the hub's own key", hint="give the public key of the peer")
        self._require_as_in_file(asked, preshared_key)
        owners = {str(ip_network(each.ip)): "the hub" for each in self.hub.addresses} | {**around}
        for peer in self._of_file():
            if peer.public_key != asked.public_key:
                if peer.name == asked.name:
                    raise Conflict(f"the file has a peer {peer.name}", hint="choose another name")
                # One that is a default route has what nobody else has.
                owners |= {ip: peer.name for ip in peer.allowed_ips if not ip.endswith("/0")}
        for ip in asked.allowed_ips:
            if taken := next((each for each in owners if overlap(ip, each)), None):
                what = f"{ip} overlaps {taken} of {owners[taken]}"
                raise Conflict(what, hint="give addresses that only this peer has")
        networks = () if asked.allowed_ips else self.networks
        reserved = tuple([ip for ip in owners if any(overlap(ip, each) for each in networks)])
        sealed = self._sealed(preshared_key, asked.public_key) if preshared_key else b""
        return replace(asked, sealed_key=sealed, networks=networks, reserved=reserved)

    @property
    def public_key(self) -> str | None:
        """The hub's; None if the file does not say."""
        from nefia.tls.tunnel_keys import public_key_of  # it takes a while, and memory

        return public_key_of(self.hub.private_key) if self.hub.private_key else None

    def only_in_file(self, public_key: str) -> HubPeer | None:
        found = (each for each in self.hub.peers if each.public_key == public_key)
        return None if public_key in self.records else next(found, None)

    def _require_as_in_file(self, asked: AddTunnelPeer, preshared_key: str) -> None:
        """Else a slip would take its addresses, or its preshared key, from a peer that works."""
        peer = self.only_in_file(asked.public_key)
        if peer is None:
            return
        has = set(KnownPeer.of_file(peer).allowed_ips), peer.preshared_key
        if has != (set(asked.allowed_ips), preshared_key):
            hint = "nefia tunnel import takes it over as it is"
            raise Conflict(f"this is the key of {peer.name} in the tunnel's file", hint=hint)

    def _sealed(self, preshared_key: str, public_key: str) -> bytes:
        from nefia.tls.tunnel_keys import seal

        if not is_key(preshared_key):
            raise InvalidArgument("a preshared key is 44 characters of base64, as of wg genpsk")
        if not self.hub.private_key:
            raise InvalidArgument("the tunnel's file has no PrivateKey to seal a preshared key")
        return seal(preshared_key, hub_key=self.hub.private_key, peer_key=public_key)


def networks_around(interface: str, members: Iterable[Member]) -> dict[str, str]:
    """What must not be routed into the tunnel, and whose each is. Raises ServiceFailed."""
    found = {}
    for member in members:
        with suppress(OSError, ValueError):  # what is not found now is not reached either
            for *_, address in socket.getaddrinfo(*parse_address(member.address)):
                found[str(ip_network(address[0]))] = f"the member {member.id}"
    try:
        return found | dict(_own_networks(interface))
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise ServiceFailed(f"the leader cannot tell its own networks: {error}") from None


def _own_networks(but: str) -> Iterator[tuple[str, str]]:
    for link in json.loads(subprocess.check_output(("ip", "-json", "address"), timeout=IP_SECONDS)):
        for each in link.get("addr_info", ()) if link["ifname"] != but else ():
            network = ip_network((each["local"], each["prefixlen"]), strict=False)
            yield str(network), f"the leader's {link['ifname']}"

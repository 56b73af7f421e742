"""Describes a peer of a tunnel's file or of the cluster, and compares it with requests.

A peer is either a `[Peer]` section in the hub's WireGuard file, or a record in the replicated
state. `KnownPeer` gives both one form, for lists, searches and answers.
"""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from typing import Any

from attrs import field, frozen
from msgspec.structs import asdict

from nefia.api.hub.plain_settings import PLAIN_SETTINGS, has_plain_settings, plain_settings
from nefia.api.hub.tunnels import Client, Difference, Peer, TunnelAdd, TunnelList
from nefia.api.services import Traffic
from nefia.base.text import format_instant
from nefia.config.tunnel.client_file import Settings
from nefia.config.tunnel.peer_names import composed
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.peers.lost_keys import is_lost_key
from nefia.hub.peers.person_names import is_guest_added_as
from nefia.hub.search import Search
from nefia.state.records import ClientSettings, Identity, PeerProfile, PeerState, TunnelPeer
from nefia.state.tunnels.rule import PersonRecords, Terms

FILE = "file"
CLUSTER = "cluster"
LOST_WORD = "lost"
"""A search finds the devices that were reported lost by this word."""

# Upper bounds on the size in JSON of a peer, a network and a character of a plain setting.
PEER_BYTES = 1056
NETWORK_BYTES = 48
CHARACTER_BYTES = 12


@has_plain_settings
@frozen
class KnownPeer:
    """A peer of the file or of the cluster, without its secrets."""

    name: str
    public_key: str
    allowed_ips: tuple[str, ...]
    source: str = FILE
    """FILE, or CLUSTER for a peer in the replicated state."""
    state: PeerState = PeerState.ACTIVE
    has_preshared_key: bool = False
    expires_ms: int = 0
    """In the time of the state; 0 if the peer does not expire."""
    endpoint: str = ""
    keepalive: str = ""
    owner: str = ""
    group: str = ""
    client: ClientSettings = field(factory=ClientSettings)
    identity: Identity | None = None
    person_name: str = ""
    other_person_names: tuple[str, ...] = ()
    """The person's subject, such as their account or their address, and their former names."""

    @classmethod
    def of_file(cls, peer: WireguardPeer) -> KnownPeer:
        return cls(
            peer.name,
            peer.public_key,
            tuple([str(ip.network) for ip in peer.allowed_ips]),
            has_preshared_key=bool(peer.preshared_key),
            endpoint=peer.endpoint,
            keepalive=peer.keepalive,
        )

    @classmethod
    def of_record(
        cls, peer: TunnelPeer, profile: PeerProfile | None, in_force: Terms, people: PersonRecords
    ) -> KnownPeer:
        who = peer.name, peer.public_key, peer.allowed_ips
        link = peer.endpoint, str(peer.keepalive_seconds or "")
        terms = in_force.state, bool(peer.sealed_key), in_force.expires_ms
        if profile is None:
            return cls(*who, CLUSTER, *terms, *link)
        settings: dict[str, Any] = plain_settings(profile) | {"group": in_force.group}
        return cls(
            *who,
            CLUSTER,
            *terms,
            *link,
            client=profile.client,
            identity=profile.identity,
            person_name=person_name(profile, people),
            other_person_names=_other_names(profile.identity, people),
            **settings,
        )

    @property
    def person(self) -> str | None:
        return self.identity.id if self.identity else None

    @property
    def shown_owner(self) -> str:
        return self.owner or self.person_name

    def shown(self, heard: Traffic, wall_offset_ms: int) -> Peer:
        expires_ms = self.expires_ms and self.expires_ms + wall_offset_ms
        plain: dict[str, Any] = {name: it or None for name, it in plain_settings(self).items()}
        plain["owner"] = self.shown_owner or None
        return Peer(
            **asdict(heard),
            allowed_ips=self.allowed_ips,
            state=self.state.value,
            source=self.source,
            has_preshared_key=self.has_preshared_key,
            expires_at=format_instant(expires_ms) if expires_ms else None,
            **plain,
            client=Client(**asdict(self.client)),
            person=self.person,
        )

    def differences(self, asked: TunnelAdd, holder: Identity | None = None) -> list[Difference]:
        """Return how this peer differs from a request of `nefia tunnel add --if-needed`.

        Only the settings in the request are compared. For a preshared key or an expiry, it is
        enough that the peer has one. A client setting is compared only if the peer has its own
        value, since version 0.2 stored none. `holder` is whom the request's `person` stands for.
        """

        def is_set(value: object) -> str:
            return "set" if value else ""

        values = {
            "state": (self.state.value, PeerState.ACTIVE.value),
            "name": (self.name, asked.name),
            "public_key": (self.public_key, asked.public_key),
            "allowed_ips": (_joined(self.allowed_ips), _joined(asked.allowed_ips)),
            "preshared_key": (is_set(self.has_preshared_key), is_set(asked.preshared_key)),
            "endpoint": (self.endpoint, asked.endpoint),
            "keepalive": (self.keepalive, str(asked.keepalive or "")),
            "expires": (is_set(self.expires_ms), is_set(asked.expires)),
        }
        for name in PLAIN_SETTINGS:
            values[name] = str(getattr(self, name) or ""), str(getattr(asked, name) or "")
        is_guests = is_guest_added_as(self.identity, asked.owner)
        values["owner"] = asked.owner if is_guests else self.owner or self.person or "", asked.owner
        values["person"] = self.person or "", holder.id if holder else ""
        own = _texts(self.client)
        given = _texts(asked.client) if asked.client else {}
        values |= {f"client.{name}": (own[name], given.get(name, "")) for name in own}
        for name in asked.unset:
            setting = f"client.{name}" if name in ClientSettings.__struct_fields__ else name
            if setting in values and values[setting][0]:
                values[setting] = values[setting][0], "unset"
        return [
            Difference(setting, has or "none", wanted)
            for setting, (has, wanted) in values.items()
            if wanted and wanted != has
        ]

    def passes(self, filters: TunnelList, search: Search, now: int) -> bool:
        """Apply the filters that do not depend on the running hub. Their texts must be composed.

        `search` has the words of `filters.search`.
        """
        if self.state is PeerState.REMOVED and not (filters.removed or filters.state == "removed"):
            return False
        if filters.owner not in ("", self.shown_owner) or filters.group not in ("", self.group):
            return False
        if filters.expires_within and not 0 < self.expires_ms - now <= filters.expires_within.ms:
            return False
        if filters.search == self.public_key:
            return True
        return search.finds((*self.searched, *self.routed_among(search.addresses)))

    def routed_among(self, addresses: Iterable[str]) -> list[str]:
        """Return those of these addresses that lie in the peer's networks."""
        return [
            address
            for address in addresses
            if any(ip_address(address) in ip_network(each) for each in self.allowed_ips)
        ]

    @property
    def searched(self) -> tuple[str, ...]:
        """The texts in which a search looks."""
        names = composed(self.name), self.person_name, *self.other_person_names, self.owner
        loss = LOST_WORD if is_lost_key(self.public_key) else ""
        return *names, self.group, loss, *self.allowed_ips

    @property
    def cursor(self) -> str:
        """The sort key, which is also the cursor for paging."""
        return f"{self.name},{self.public_key}"

    @property
    def answer_bytes(self) -> int:
        characters = sum([len(str(value)) for value in plain_settings(self).values()])
        client_bytes = sum([len(text) + len('"", ') for text in self.client.texts])
        networks_bytes = NETWORK_BYTES * len(self.allowed_ips)
        return PEER_BYTES + networks_bytes + CHARACTER_BYTES * characters + client_bytes


def person_name(profile: PeerProfile, people: PersonRecords) -> str:
    """Return the name of a device's person, who need not have a record, or "" for nobody."""
    who = profile.identity
    if who is None:
        return ""
    person = people.get((who.issuer, who.subject))
    if person and person.name:
        return person.name
    return who.subject if who.is_local else profile.owner or who.subject


def _other_names(who: Identity | None, people: PersonRecords) -> tuple[str, ...]:
    if who is None:
        return ()
    person = people.get((who.issuer, who.subject))
    return who.subject, *(person.former_names if person else ())


def _joined(networks: tuple[str, ...]) -> str:
    return ", ".join(sorted(set(networks)))


def _texts(client: Settings) -> dict[str, str]:
    """Return the settings that are set, as text. The order of name servers matters."""
    values = {
        "routes": client.routes and _joined(client.routes),
        "dns": client.dns and ", ".join(client.dns),
        "mtu": client.mtu,
        "keepalive": client.keepalive,
    }
    return {name: str(value or "none") for name, value in values.items() if value is not None}

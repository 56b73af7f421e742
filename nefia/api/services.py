"""What an operator sees of the leader's services: their status and their details."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from nefia.api.fields import always_sent
from nefia.api.remarks.remark import Coded, Remark


class Fencing(Struct):
    """One mechanism that ends a service after its lease."""

    by: str
    """Its name, such as `guard` or `nftables`."""
    state: str
    """`ok`, `missing`, or `too_slow` for the stop budget."""
    within_ms: int
    """The longest time from the lease's end until it has acted."""
    reason: str | None
    """Why it is not `ok`."""


class Traffic(Struct, kw_only=True):
    """What a hub has heard of a peer."""

    name: str
    """The peer's name."""
    public_key: str
    """Its public key, in base64."""
    endpoint: str | None = None
    """The address from which it was last heard."""
    latest_handshake: str | None = None
    """The time of its last handshake."""
    received_bytes: int = 0
    """The bytes from it since the hub started on this node."""
    sent_bytes: int = 0
    """The bytes to it since then."""


class StandbyCopy(Struct):
    """One standby's copy of a gateway's open connections, as the leader knows it."""

    node_id: str
    """The standby's id."""
    connections: int
    """How many connections it holds."""
    behind_ms: int | None
    """How long the oldest change that it lacks has waited, or 0. Null without a whole copy."""
    error: str | None
    """Why the leader cannot bring it up to date."""


class ServiceDetail(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """What a running service reports. Each kind has only its own keys."""

    # The kinds share one type, so that a reader needs no list of them.
    fencing: tuple[Fencing, ...] = ()
    """The mechanisms that end it after the lease."""
    remarks: tuple[Coded, ...] = ()
    """Its warnings and notices."""
    warning: str = ""
    """Its warnings in one line."""
    note: str = ""
    """Its notices in one line."""
    failure: str = ""
    """Why the guard cannot keep it working."""
    error: str = ""
    """Why the guard cannot tell its details."""

    lease_in_kernel: bool | None = None
    """`address` and `wireguard`: whether nftables holds its lease."""
    addresses: tuple[str, ...] = ()
    """`address`: its virtual IPs, with their prefixes."""
    lifetime_s: int | None = None
    """`address`: how long the kernel keeps a virtual IP that is not renewed."""

    lacks_nat: bool = False
    """`wireguard`: the kernel cannot protect `source` from a masquerade rule."""
    peer_count: int | None = None
    """`wireguard`: the peers that the hub admits."""
    connected_count: int | None = None
    """`wireguard`: those with a handshake in the last 3 minutes."""
    peers: tuple[Traffic, ...] | None = None
    """`wireguard`: the 100 with the newest handshakes."""
    open_connections: int | None = None
    """`wireguard`: the connections through the gateway that the standbys should have."""
    copies: tuple[StandbyCopy, ...] | None = None
    """`wireguard`: each standby's copy of those, if they are replicated."""

    listen: str | UnsetType | None = UNSET
    """`reactor`: the address at which it accepts events."""
    connections: int | None = None
    """`reactor`: the connected beacons."""
    accepted: int | None = None
    """`reactor`: the events that have led to tasks. Its counts begin with the daemon's start."""
    repeated: int | None = None
    """`reactor`: the events that it had already."""
    unmatched: int | None = None
    """`reactor`: the events that match no rule."""
    refused: int | None = None
    """`reactor`: the events that it has refused."""
    performed: int | None = None
    """`reactor`: the actions that have succeeded."""
    failed: int | None = None
    """`reactor`: the attempts at actions that have failed."""

    url: str | None = None
    """`portal`: its URL."""
    certificate_expires_at: str | None = None
    """`portal`: when its certificate expires."""

    def with_remarks(self, *added: Remark) -> ServiceDetail:
        """Return a copy with more warnings and notices, which then are the node's too."""
        remarks = (*self.remarks, *(each.coded() for each in added))
        warning = "; ".join(each.message for each in remarks if each.level == "warning")
        note = "; ".join(each.message for each in remarks if each.level == "notice")
        return replace(self, remarks=remarks, warning=warning, note=note)


class ServiceStatus(Struct, kw_only=True, omit_defaults=True):
    """One service on one node."""

    name: str
    """Its name in nefia.yaml."""
    kind: str
    """Its kind in nefia.yaml."""
    state: str
    """`stopped`, `waiting`, `starting`, `running` or `stopping`."""
    wanted: bool = always_sent(True)
    """False after `nefia service stop`."""
    since_ms: int
    """How long it has been in this state."""
    term: int | None
    """The term in which it was last started here."""
    error: str | None
    """Why it has failed, or what it waits for."""
    failures: int
    """How many times in a row it has failed."""
    detail: ServiceDetail | None = None
    """What its kind reports while it runs."""
    stop_timeout_ms: int | None = None
    """How long its stop can hold up a switchover. Absent before 0.6.0."""
    awaits_jobs: bool = False
    """True for a worker that does not run only because a planned stop lets jobs finish."""


def stop_seconds(services: Iterable[ServiceStatus]) -> float:
    """Return how long the stops of these services, one after the other, can hold up a move."""
    return sum(each.stop_timeout_ms or 0 for each in services) / 1000


class Flows(Struct):
    """The replication of connection tracking, as of its last check."""

    interface: str | None
    """The interface that carries it."""
    group: str | None
    """Its multicast group."""
    own: int | None
    """The connections that this node tracks."""
    received: int | None
    """The connections that it holds for the leader."""
    error: str | None
    """Why a failover may lose connections."""

"""What an operator sees of the leader's services: their status and their details."""

from collections.abc import Iterable

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from nefia.api.fields import always_sent
from nefia.api.remarks.remark import Coded, Remark

SETTLE_SECONDS = 1800.0
"""The longest that the leader waits for a service to start or stop, before it answers with the
state that the service has. A unit may take ten minutes each to stop, to load and to pass its check.
"""


class Fencing(Struct):
    """One mechanism that ends a service once the leader's lease is over."""

    by: str
    """The mechanism's name, such as `guard` or `nftables`."""
    state: str
    """The mechanism's state: `ok`, `missing`, or `too_slow` for the stop budget."""
    within_ms: int
    """The longest time from the lease's end until the mechanism has acted."""
    reason: str | None
    """The reason why the mechanism is not `ok`."""


class Traffic(Struct, kw_only=True):
    """The traffic between a hub and one of its peers."""

    name: str
    """The peer's name."""
    public_key: str
    """The peer's public key, in base64."""
    endpoint: str | None = None
    """The address from which the peer has last sent."""
    latest_handshake: str | None = None
    """The time of the peer's last handshake."""
    received_bytes: int = 0
    """The bytes that the hub has received from the peer since it started on this node."""
    sent_bytes: int = 0
    """The bytes that the hub has sent to the peer since it started on this node."""


class StandbyCopy(Struct):
    """One standby's copy of a gateway's open connections, as the leader knows it."""

    node_id: str
    """The standby's id."""
    connections: int
    """The number of connections in the standby's copy."""
    behind_ms: int | None
    """The age of the oldest change that the standby lacks, or 0 if it lacks none. Null while the
    standby has no whole copy."""
    error: str | None
    """The reason why the leader cannot bring the copy up to date."""


class ServiceDetail(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """The details that a running service reports. Each kind of service has only its own keys."""

    # The kinds share one type, so that a reader needs no list of them.
    fencing: tuple[Fencing, ...] = ()
    """The mechanisms that end the service once the lease is over."""
    remarks: tuple[Coded, ...] = ()
    """The service's warnings and notices."""
    warning: str = ""
    """The service's faults and warnings in one line."""
    note: str = ""
    """The service's notices in one line."""
    failure: str = ""
    """The reason why the guard cannot keep the service working."""
    error: str = ""
    """The reason why the guard cannot report the service's details."""

    lease_in_kernel: bool | None = None
    """`address` and `wireguard`: true if nftables silences the service when the lease ends."""
    addresses: tuple[str, ...] = ()
    """`address`: the service's virtual IPs, with their prefixes."""
    lifetime_s: int | None = None
    """`address`: how long the kernel keeps a virtual IP that is not renewed."""

    lacks_nat: bool = False
    """`wireguard`: true if the kernel cannot protect `source` from a masquerade rule."""
    peer_count: int | None = None
    """`wireguard`: the number of peers that the hub admits."""
    connected_count: int | None = None
    """`wireguard`: the number of peers with a handshake in the last 3 minutes."""
    peers: tuple[Traffic, ...] | None = None
    """`wireguard`: the 100 peers with the newest handshakes."""
    open_connections: int | None = None
    """`wireguard`: the number of connections through the gateway of which the standbys should have
    a copy."""
    copies: tuple[StandbyCopy, ...] | None = None
    """`wireguard`: each standby's copy of the open connections, if those are replicated."""

    listen: str | UnsetType | None = UNSET
    """`reactor`: the address at which the Reactor accepts events."""
    connections: int | None = None
    """`reactor`: the number of connected beacons."""
    accepted: int | None = None
    """`reactor`: the number of events that have led to tasks. All of the Reactor's counts begin at
    the daemon's start."""
    repeated: int | None = None
    """`reactor`: the number of events that the Reactor had received before."""
    unmatched: int | None = None
    """`reactor`: the number of events that have matched no rule."""
    refused: int | None = None
    """`reactor`: the number of events that the Reactor has refused."""
    performed: int | None = None
    """`reactor`: the number of actions that have succeeded."""
    failed: int | None = None
    """`reactor`: the number of attempts at actions that have failed."""

    url: str | None = None
    """`portal`: the portal's URL."""
    certificate_expires_at: str | None = None
    """`portal`: the time at which the portal's certificate expires."""

    def with_remarks(self, *added: Remark) -> ServiceDetail:
        """Return a copy with more warnings and notices, which then are the node's too."""
        remarks = (*self.remarks, *(each.coded() for each in added))
        warning = "; ".join(each.message for each in remarks if each.level in ("fault", "warning"))
        note = "; ".join(each.message for each in remarks if each.level == "notice")
        return replace(self, remarks=remarks, warning=warning, note=note)


BEFORE_START_RUNS = "before_start still runs"
MIGRATE_RUNS = "migrate still runs"
"""Two values of `ServiceStatus.waits_for`."""


class LastRun(Struct):
    """The run of a scheduled service that is going on, or else its newest."""

    due_at: str | None
    """The time for which it is, in the schedule's zone. Null if its task's key names none."""
    task: str | None
    """The id of its task. Null once that is no longer kept."""
    outcome: str
    """`waiting`, `running`, `retrying`, `ok`, `failed` or `cancelled`; `unknown` without a task."""


class ScheduleStatus(Struct, kw_only=True):
    """The schedule of a service."""

    cron: str
    """The five fields of its `schedule` in nefia.yaml."""
    zone: str
    """Its `zone` in nefia.yaml."""
    max_attempts: int
    """Its `max_attempts` in nefia.yaml."""
    last: LastRun | None
    """Null before the first run."""
    next_at: str | None
    """The time of the next run, in that zone. Null while no majority agrees on the time."""


class ServiceStatus(Struct, kw_only=True, omit_defaults=True):
    """The status of one service on one node."""

    name: str
    """The service's name in nefia.yaml."""
    kind: str
    """The service's `kind` in nefia.yaml."""
    state: str
    """The service's state: `stopped`, `waiting`, `starting`, `running` or `stopping`."""
    wanted: bool = always_sent(True)
    """True if the service should run. It is false after `nefia service stop`."""
    since_ms: int
    """The time that the service has been in this state."""
    term: int | None
    """The term in which the service was last started on this node."""
    error: str | None
    """The reason why the service has failed, or what it waits for."""
    failures: int
    """The number of times in a row that the service has failed."""
    detail: ServiceDetail | None = None
    """The details that the service reports while it runs."""
    stop_timeout_ms: int | None = None
    """The longest time for which the service's stop can hold up a switchover."""
    awaits_jobs: bool = False
    """True for a worker that does not run only because a planned stop lets jobs finish."""
    waits_for: str = ""
    """Why a service that is starting is not ready yet, such as an unhealthy container or a failing
    check. For a running service, why its last check has failed, or which of its containers has yet
    to recover. That is no error so far."""
    held_up_by: str = ""
    """The service that this one needs, and that does not run. It is "" if there is none."""
    queues: tuple[str, ...] = ()
    """The queues whose tasks this service claims, if it is a worker or a scheduled job."""
    schedule: ScheduleStatus | None = None
    """The last and the next run of a service with a `schedule`. Only `service_list` has it."""


def stop_seconds(services: Iterable[ServiceStatus]) -> float:
    """Return how long the stops of these services, one after the other, can hold up a move."""
    return sum(each.stop_timeout_ms or 0 for each in services) / 1000


class Flows(Struct):
    """The replication of connection tracking, as of its last check."""

    interface: str | None
    """The interface that carries the replication."""
    group: str | None
    """The multicast group to which the replication is sent."""
    own: int | None
    """The number of connections that this node tracks."""
    received: int | None
    """The number of the leader's connections of which this node has a copy."""
    error: str | None
    """The reason why a failover may lose connections."""

"""Prometheus metrics: counters and histograms that are kept, and gauges from the current status."""

import collections
import time
from collections.abc import Iterable, Iterator
from datetime import datetime

import trio
from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from nefia import __version__
from nefia.api.members import Member
from nefia.api.queue import QueuePage
from nefia.api.services import ServiceStatus
from nefia.api.status import PeerLink, Status
from nefia.node.replication.replica import Replica
from nefia.raft.effects import Notice, Role, RoleChanged

PROBE_SECONDS = 0.1
"""How often the delay of the event loop is measured."""
LATENCY_BUCKETS_SECONDS = (
    0.0005,
    0.001,
    0.002,
    0.005,
    0.01,
    0.02,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
)
APPLY_BUCKETS_SECONDS = (0.00005, 0.0001, 0.0002, *LATENCY_BUCKETS_SECONDS)
STATES = ("Leader", "Follower", "Candidate", "Learner", "Uninitialized", "Removed")


class Meters:
    """The counters and histograms. `write_seconds.observe` may be called from any thread."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.write_seconds = Histogram(
            "nefia_log_write_seconds",
            "How long writes to the log took until they were durable.",
            registry=self.registry,
            buckets=LATENCY_BUCKETS_SECONDS,
        )
        self._apply_seconds = Histogram(
            "nefia_apply_seconds",
            "How long it took to apply a batch of committed entries.",
            registry=self.registry,
            buckets=APPLY_BUCKETS_SECONDS,
        )
        self._elections_begun = Counter(
            "nefia_elections_begun",
            "Elections in which this node was a candidate.",
            registry=self.registry,
        )
        self._elections_won = Counter(
            "nefia_elections_won", "Elections this node won.", registry=self.registry
        )
        self.stall_seconds = Histogram(
            "nefia_event_loop_delay_seconds",
            "How late the event loop ran a timer.",
            registry=self.registry,
            buckets=LATENCY_BUCKETS_SECONDS,
        )

    def attach(self, replica: Replica) -> None:
        """Count the events of `replica`. Each restart of the node has a new one."""
        replica.applier.on_applied = self._apply_seconds.observe
        replica.notice_observers.append(self.on_notice)

    def on_notice(self, notice: Notice) -> None:
        match notice:
            case RoleChanged(new=Role.CANDIDATE):
                self._elections_begun.inc()
            case RoleChanged(old=Role.CANDIDATE, new=Role.LEADER):
                self._elections_won.inc()

    async def watch_loop(self) -> None:
        """Measure the event loop until cancelled."""
        while True:
            due = trio.current_time() + PROBE_SECONDS
            await trio.sleep_until(due)
            self.stall_seconds.observe(max(0.0, trio.current_time() - due))

    def exposition(
        self, status: Status | None, members: Iterable[Member] = (), page: QueuePage | None = None
    ) -> bytes:
        """Return the text of one scrape. `members` is empty unless this node leads."""
        now = CollectorRegistry()
        now.register(_Now([*_node(status), *_members(members), *_queues(page)]))
        return generate_latest(self.registry) + generate_latest(now)


class _Now(Collector):
    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> list[Metric]:
        return self._metrics


def _gauge(name: str, doc: str, value: float) -> Metric:
    return GaugeMetricFamily(f"nefia_{name}", doc, value)


def _node(status: Status | None) -> Iterator[Metric]:
    yield _gauge("up", "Whether the node answers.", status is not None)
    if status is None:
        return
    labels = {"version": __version__, "node_id": status.node_id}
    labels["cluster_id"] = status.cluster_id or ""
    yield InfoMetricFamily("nefia_node", "The version and the ids of this node.", labels)
    state = GaugeMetricFamily("nefia_state", "1 for the state of this node.", labels=["state"])
    for name in STATES:
        state.add_metric([name], status.state == name)
    yield state
    yield _gauge("is_leader", "Whether this node leads.", status.is_leader)
    yield _gauge("has_leader", "Whether a leader is known.", status.leader_id is not None)
    yield _gauge("healthy", "A leader is known and all voters answer.", status.healthy)
    yield _gauge("warnings", "Warnings in this node's status.", len(status.warnings))
    yield _gauge("notices", "Notices in this node's status.", len(status.notices))
    fit = status.evidence.fitness.fitness in ("fit", "suspect")
    yield _gauge("fit", "Whether this node is eligible to lead.", fit)
    yield _gauge("failure_tolerance", "Voters that may still fail.", status.failure_tolerance)
    survived = status.service_tolerance or 0
    yield _gauge("service_tolerance", "Node failures that the services survive.", survived)
    yield _gauge("term", "The Raft term; each election raises it.", status.term)
    yield _gauge("commit_index", "The commit index of the log.", status.commit_index)
    yield _gauge("applied_index", "The applied index of the log.", status.applied_index)
    yield _gauge("last_index", "The last index of the log.", status.last_index)
    behind = status.commit_index - status.applied_index
    yield _gauge("apply_lag_entries", "Committed entries that this node has not applied.", behind)
    is_corrupt = status.evidence.healing is not None
    yield _gauge("log_heals", "Whether the log is corrupt and not yet repaired.", is_corrupt)
    if disk := status.disk:
        yield _gauge("disk_free_bytes", "Free space for the data directory.", disk.free_bytes)
        yield _gauge(
            "disk_size_bytes", "Size of the data directory's file system.", disk.size_bytes
        )
    if status.garbage:
        doc = "Connections to the Raft port that were closed for invalid data."
        yield _gauge("garbage_connections", doc, status.garbage.connections)
    yield _remarks(status)
    yield from (
        _gauge(name, doc, value) for name, doc, value in _optional(status) if value is not None
    )
    yield from _peers(status.evidence.peers)
    yield from _services(status.services, status.services_left_out)
    yield from _tunnels(status.services)


def _remarks(status: Status) -> Metric:
    remarks = GaugeMetricFamily(
        "nefia_remarks", "Faults, warnings and notices on this node.", labels=["code", "level"]
    )
    conditions = *status.faults, *status.remarks
    counts = collections.Counter((each.code, each.level) for each in conditions)
    for labels, count in counts.items():
        remarks.add_metric(labels, count)
    return remarks


def _optional(status: Status) -> Iterator[tuple[str, str, float | None]]:
    """Yield the name, help text and value of the gauges that a node may have no value for."""
    if size := status.state_size:
        yield (
            "state_used_bytes",
            "The size of the state, as counted for its limit.",
            size.used_bytes,
        )
        yield "state_limit_bytes", "The state_limit in force.", size.limit_bytes
        yield "state_used_ratio", "How full the state is; new work is refused at 1.", size.ratio
        yield "memory_usable_bytes", "The memory that this daemon may use.", size.memory_bytes
    heard, lease = _seconds(status.last_contact_ms), _seconds(status.evidence.lease_left_ms)
    yield "leader_contact_age_seconds", "Time since the leader was heard.", heard
    yield "lease_left_seconds", "Time until the leader's lease ends.", lease
    pending = _seconds(status.evidence.write_out_ms or 0)
    yield "log_write_age_seconds", "Age of the pending log write.", pending
    doc = "When this node's certificate expires, in seconds since 1970."
    yield "certificate_expiry_timestamp_seconds", doc, _timestamp(status.certificate_expires_at)
    if last := status.last_failover:
        doc = "When the last failover or switchover was recorded, in seconds since 1970."
        yield "last_failover_timestamp_seconds", doc, _timestamp(last.at)
        doc = "How long the services were down in the last failover or switchover."
        yield "last_failover_downtime_seconds", doc, _seconds(last.downtime_ms)


def _seconds(ms: int | None) -> float | None:
    return None if ms is None else ms / 1000


def _timestamp(instant: str | None) -> float | None:
    return datetime.fromisoformat(instant).timestamp() if instant else None


def _peers(peers: Iterable[PeerLink]) -> Iterator[Metric]:
    connected = GaugeMetricFamily(
        "nefia_peer_connected", "Whether this node is connected to the peer.", labels=["peer"]
    )
    heard = GaugeMetricFamily(
        "nefia_peer_contact_age_seconds",
        "Time since the peer last answered; on the leader only.",
        labels=["peer"],
    )
    for peer in peers:
        connected.add_metric([peer.id], peer.connected)
        if peer.heard_ms is not None:
            heard.add_metric([peer.id], peer.heard_ms / 1000)
    yield connected
    yield heard


def _services(services: Iterable[ServiceStatus], left_out: Iterable[str]) -> Iterator[Metric]:
    running = GaugeMetricFamily(
        "nefia_service_running", "Whether this node runs the service.", labels=["service"]
    )
    wanted = GaugeMetricFamily(
        "nefia_service_wanted", "0 if an operator has stopped the service.", labels=["service"]
    )
    failures = GaugeMetricFamily(
        "nefia_service_failures", "Consecutive failures of the service.", labels=["service"]
    )
    awaits_jobs = GaugeMetricFamily(
        "nefia_service_awaits_jobs",
        "1 for a worker that does not run only because a planned stop lets jobs finish.",
        labels=["service"],
    )
    for service in services:
        awaits_jobs.add_metric([service.name], service.awaits_jobs)
        running.add_metric([service.name], service.state == "running")
        failures.add_metric([service.name], service.failures)
        wanted.add_metric([service.name], service.wanted)
    for name in {*left_out} - {service.name for service in services}:
        running.add_metric([name], False)
        wanted.add_metric([name], True)
    yield running
    yield wanted
    yield failures
    yield awaits_jobs


def _tunnels(services: Iterable[ServiceStatus]) -> list[Metric]:
    """Return the metrics of the tunnels that run on this node."""
    hub, peer = ["service"], ["service", "peer"]
    count = GaugeMetricFamily("nefia_tunnel_peers", "Peers that the hub admits.", labels=hub)
    connected = GaugeMetricFamily(
        "nefia_tunnel_peers_connected", "Peers with a handshake in the last 3 minutes.", labels=hub
    )
    handshake = GaugeMetricFamily(
        "nefia_tunnel_handshake_timestamp_seconds", "Time of the last handshake, or 0.", labels=peer
    )
    received = CounterMetricFamily(
        "nefia_tunnel_received_bytes", "Bytes from the peer.", labels=peer
    )
    sent = CounterMetricFamily("nefia_tunnel_sent_bytes", "Bytes to the peer.", labels=peer)
    for service in services:
        name, detail = service.name, service.detail
        if detail is None or detail.peers is None:
            continue
        count.add_metric([name], detail.peer_count or 0)
        connected.add_metric([name], detail.connected_count or 0)
        # A tunnel's file may give two peers one name, and Prometheus rejects duplicate series.
        for each in {each.name: each for each in detail.peers}.values():
            labels = [name, each.name]
            handshake.add_metric(labels, _timestamp(each.latest_handshake) or 0)
            received.add_metric(labels, each.received_bytes)
            sent.add_metric(labels, each.sent_bytes)
    return [count, connected, handshake, received, sent]


def _members(members: Iterable[Member]) -> Iterator[Metric]:
    lag = GaugeMetricFamily(
        "nefia_peer_lag_entries",
        "Replication lag of the peer; on the leader only.",
        labels=["peer"],
    )
    for member in members:
        if not member.local and member.lag is not None:
            lag.add_metric([member.id], member.lag)
    yield lag


def _queues(page: QueuePage | None) -> Iterator[Metric]:
    tasks = GaugeMetricFamily(
        "nefia_queue_tasks", "Tasks in this node's state.", labels=["queue", "state"]
    )
    ages = GaugeMetricFamily(
        "nefia_queue_oldest_ready_age_seconds",
        "How long the queue's oldest ready task has been ready; 0 if none is.",
        labels=["queue"],
    )
    now = time.time()
    for queue, counts in sorted(page.queues.items()) if page else ():
        tasks.add_metric([queue, "pending"], counts.pending)
        tasks.add_metric([queue, "leased"], counts.leased)
        tasks.add_metric([queue, "done"], counts.done)
        tasks.add_metric([queue, "dead"], counts.dead)
        tasks.add_metric([queue, "cancelled"], counts.cancelled)
        tasks.add_metric([queue, "ready"], counts.ready)
        ready_at = _timestamp(counts.oldest_ready_at) or now
        ages.add_metric([queue], max(0.0, now - ready_at))
    yield tasks
    yield ages
    more = page is not None and page.cursor is not None
    yield _gauge("queues_left_out", "Whether there are more queues than are exported.", more)

"""Prometheus metrics: counters and histograms that are kept, and gauges from the current status."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

import trio
from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from nefia import __version__
from nefia.base.status_warnings import notices_of, warnings_of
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
TASK_STATES = ("pending", "leased", "done", "dead", "cancelled", "ready")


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
        self,
        status: Mapping[str, Any] | None,
        members: Iterable[Mapping[str, Any]],
        queues: Mapping[str, Mapping[str, Any]],
        last_queue: str | None = None,
    ) -> bytes:
        """Return the text of one scrape.

        `members` is empty unless this node leads. `last_queue` is set if more queues follow
        `queues`.
        """
        now = CollectorRegistry()
        now.register(_Now([*_node(status), *_members(members), *_queues(queues, last_queue)]))
        return generate_latest(self.registry) + generate_latest(now)


class _Now(Collector):
    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> list[Metric]:
        return self._metrics


def _gauge(name: str, doc: str, value: float) -> Metric:
    return GaugeMetricFamily(f"nefia_{name}", doc, value)


def _node(status: Mapping[str, Any] | None) -> Iterator[Metric]:
    yield _gauge("up", "Whether the node answers.", status is not None)
    if status is None:
        return
    labels = {"version": __version__, "node_id": status["node_id"]}
    labels["cluster_id"] = status["cluster_id"] or ""
    yield InfoMetricFamily("nefia_node", "The version and the ids of this node.", labels)
    state = GaugeMetricFamily("nefia_state", "1 for the state of this node.", labels=["state"])
    for name in STATES:
        state.add_metric([name], status["state"] == name)
    yield state
    yield _gauge("is_leader", "Whether this node leads.", status["is_leader"])
    yield _gauge("has_leader", "Whether a leader is known.", status["leader_id"] is not None)
    yield _gauge("healthy", "A leader is known and all voters answer.", status["healthy"])
    yield _gauge("warnings", "Warnings in this node's status.", len(warnings_of(status)))
    yield _gauge("notices", "Notices in this node's status.", len(notices_of(status)))
    fit = status["evidence"]["fitness"]["fitness"] in ("fit", "suspect")
    yield _gauge("fit", "Whether this node is eligible to lead.", fit)
    yield _gauge("failure_tolerance", "Voters that may still fail.", status["failure_tolerance"])
    yield _gauge("term", "The Raft term; each election raises it.", status["term"])
    for name in ("commit_index", "applied_index", "last_index"):
        yield _gauge(name, f"The {name.replace('_', ' ')} of the log.", status[name])
    behind = status["commit_index"] - status["applied_index"]
    yield _gauge("apply_lag_entries", "Committed entries that this node has not applied.", behind)
    is_corrupt = status["evidence"]["healing"] is not None
    yield _gauge("log_heals", "Whether the log is corrupt and not yet repaired.", is_corrupt)
    disk = status["disk"]
    yield _gauge("disk_free_bytes", "Free space for the data directory.", disk["free_bytes"])
    yield _gauge("disk_size_bytes", "Size of the data directory's file system.", disk["size_bytes"])
    yield _gauge(
        "garbage_connections",
        "Connections to the Raft port that were closed for invalid data.",
        status["garbage"]["connections"],
    )
    yield from _state_size(status["state_size"])
    yield from _timing(status)
    yield from _failover(status.get("last_failover"))
    yield from _peers(status["evidence"]["peers"])
    yield from _services(status["services"], status.get("services_left_out", ()))
    yield from _tunnels(status["services"])


def _state_size(size: Mapping[str, Any] | None) -> Iterator[Metric]:
    for name, key, doc in (
        ("state_used_bytes", "used_bytes", "The size of the state, as counted for its limit."),
        ("state_limit_bytes", "limit_bytes", "The state_limit in force."),
        ("state_used_ratio", "ratio", "How full the state is; new work is refused at 1."),
        ("memory_usable_bytes", "memory_bytes", "The memory that this daemon may use."),
    ):
        if size is not None and size[key] is not None:
            yield _gauge(name, doc, size[key])


def _timing(status: Mapping[str, Any]) -> Iterator[Metric]:
    evidence = status["evidence"]
    for name, doc, value_ms in (
        (
            "leader_contact_age_seconds",
            "Time since the leader was heard.",
            status["last_contact_ms"],
        ),
        ("lease_left_seconds", "Time until the leader's lease ends.", evidence["lease_left_ms"]),
        ("log_write_age_seconds", "Age of the pending log write.", evidence["write_out_ms"] or 0),
    ):
        if value_ms is not None:
            yield _gauge(name, doc, value_ms / 1000)
    if expires := status.get("certificate_expires_at"):
        yield _gauge(
            "certificate_expiry_timestamp_seconds",
            "When this node's certificate expires, in seconds since 1970.",
            datetime.fromisoformat(expires).timestamp(),
        )


def _failover(last: Mapping[str, Any] | None) -> Iterator[Metric]:
    if last is None:
        return
    yield _gauge(
        "last_failover_timestamp_seconds",
        "When the last failover or switchover was recorded, in seconds since 1970.",
        datetime.fromisoformat(last["at"]).timestamp(),
    )
    if last["downtime_ms"] is not None:
        doc = "How long the services were down in the last failover or switchover."
        yield _gauge("last_failover_downtime_seconds", doc, last["downtime_ms"] / 1000)


def _peers(peers: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    connected = GaugeMetricFamily(
        "nefia_peer_connected", "Whether this node is connected to the peer.", labels=["peer"]
    )
    heard = GaugeMetricFamily(
        "nefia_peer_contact_age_seconds",
        "Time since the peer last answered; on the leader only.",
        labels=["peer"],
    )
    for peer in peers:
        connected.add_metric([peer["id"]], peer["connected"])
        if peer["heard_ms"] is not None:
            heard.add_metric([peer["id"]], peer["heard_ms"] / 1000)
    yield connected
    yield heard


def _services(services: Iterable[Mapping[str, Any]], left_out: Iterable[str]) -> Iterator[Metric]:
    running = GaugeMetricFamily(
        "nefia_service_running", "Whether this node runs the service.", labels=["service"]
    )
    wanted = GaugeMetricFamily(
        "nefia_service_wanted", "0 if an operator has stopped the service.", labels=["service"]
    )
    failures = GaugeMetricFamily(
        "nefia_service_failures", "Consecutive failures of the service.", labels=["service"]
    )
    for service in services:
        running.add_metric([service["name"]], service["state"] == "running")
        failures.add_metric([service["name"]], service["failures"])
        wanted.add_metric([service["name"]], service.get("wanted", True))
    for name in {*left_out} - {service["name"] for service in services}:
        running.add_metric([name], False)
        wanted.add_metric([name], True)
    yield running
    yield wanted
    yield failures


def _tunnels(services: Iterable[Mapping[str, Any]]) -> list[Metric]:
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
        name, detail = service["name"], service.get("detail", {})
        if "peer_count" not in detail:
            continue
        count.add_metric([name], detail["peer_count"])
        connected.add_metric([name], detail["connected_count"])
        # A tunnel's file may give two peers one name, and Prometheus rejects duplicate series.
        for each in {each["name"]: each for each in detail["peers"]}.values():
            labels, at = [name, each["name"]], each["latest_handshake"]
            handshake.add_metric(labels, datetime.fromisoformat(at).timestamp() if at else 0)
            received.add_metric(labels, each["received_bytes"])
            sent.add_metric(labels, each["sent_bytes"])
    return [count, connected, handshake, received, sent]


def _members(members: Iterable[Mapping[str, Any]]) -> Iterator[Metric]:
    lag = GaugeMetricFamily(
        "nefia_peer_lag_entries",
        "Replication lag of the peer; on the leader only.",
        labels=["peer"],
    )
    for member in members:
        if not member["local"] and member.get("lag") is not None:
            lag.add_metric([member["id"]], member["lag"])
    yield lag


def _queues(queues: Mapping[str, Mapping[str, Any]], last_queue: str | None) -> Iterator[Metric]:
    tasks = GaugeMetricFamily(
        "nefia_queue_tasks", "Tasks in this node's state.", labels=["queue", "state"]
    )
    for queue, stats in sorted(queues.items()):
        for state in TASK_STATES:
            tasks.add_metric([queue, state], stats[state])
    yield tasks
    more = last_queue is not None
    yield _gauge("queues_left_out", "Whether there are more queues than are exported.", more)

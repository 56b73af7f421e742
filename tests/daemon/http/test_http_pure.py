"""Health and metrics from a status, without a listener."""

import json
import re
from collections.abc import Callable
from itertools import pairwise

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families
from ruamel.yaml import YAML

from nefia.api.history import LastFailover
from nefia.api.status import Status
from nefia.daemon.http.metrics import Meters
from nefia.daemon.http.probes import not_following, not_leading, not_ready
from nefia.raft.effects import LeaderChanged, Role, RoleChanged
from tests import ROOT
from tests.daemon.http.canned import HEARD, LEADER, MEMBERS, QUEUES
from tests.diagnosis.statuses import (
    BOTH,
    LEADING,
    NONE,
    NOTICE,
    RUNNING,
    TUNNEL,
    WARNING,
    failed,
    gone,
    ignoring,
    status,
)

FOLLOWER = status(BOTH)
LEADERLESS = status([gone("node-2"), gone("node-3")], **NONE, healthy=False)
LAPSED = status(HEARD, **LEADING | {"lease_left_ms": 0})
UNCERTAIN = status(HEARD, **LEADING | {"lease_left_ms": None})
SILENT = status(BOTH, last_contact_ms=1000)
NEVER = status(BOTH, last_contact_ms=None)
CANDIDATE = status(BOTH, **NONE, state="Candidate")
LEARNER = status(BOTH, state="Learner")
WAITING = status([], **NONE, state="Uninitialized")
REMOVED = status([], state="Removed")


@pytest.mark.parametrize(
    ("judge", "yes"),
    [
        (not_leading, [LEADER]),
        (not_following, [FOLLOWER, LEARNER]),
        (not_ready, [LEADER, FOLLOWER, LEARNER]),
    ],
)
def test_the_probes_for_each_role(judge: Callable[[Status], list[str]], yes: list[Status]) -> None:
    for each in (
        LEADER,
        FOLLOWER,
        LEADERLESS,
        LAPSED,
        UNCERTAIN,
        SILENT,
        NEVER,
        CANDIDATE,
        LEARNER,
        WAITING,
        REMOVED,
    ):
        assert (judge(each) == []) == (each in yes), each


def samples(text: bytes) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def shown(text: bytes, name: str, **labels: str) -> float | None:
    return samples(text).get((f"nefia_{name}", tuple(sorted(labels.items()))))


def test_metrics_of_a_leader() -> None:
    services = [RUNNING, failed(name="hub", state="starting", failures=2, wanted=False)]
    known = replace(LEADER, certificate_expires_at="2026-01-02T00:00:00Z", services=services)
    text = Meters().exposition(known, MEMBERS, QUEUES)
    assert shown(text, "up") == 1
    assert shown(text, "is_leader") == 1
    assert shown(text, "state", state="Leader") == 1
    assert shown(text, "state", state="Follower") == 0
    assert shown(text, "term") == 7
    assert shown(text, "lease_left_seconds") == 0.43
    assert shown(text, "leader_contact_age_seconds") is None
    assert shown(text, "peer_lag_entries", peer="node-2") == 12
    assert shown(text, "peer_lag_entries", peer="node-1") is None
    assert shown(text, "peer_contact_age_seconds", peer="node-3") == 0.035
    assert shown(text, "queue_tasks", queue="mail", state="dead") == 4
    assert shown(text, "certificate_expiry_timestamp_seconds") == 1767312000
    assert shown(text, "service_running", service="vpn") == 1
    assert shown(text, "service_running", service="hub") == 0
    assert shown(text, "service_wanted", service="hub") == 0
    assert shown(text, "service_failures", service="hub") == 2


def test_metrics_count_warnings_and_notices() -> None:
    known = status(BOTH, WARNING, replace(WARNING, free_bytes=0), NOTICE)
    text = Meters().exposition(known)
    assert (shown(text, "warnings"), shown(text, "notices")) == (2, 1)
    assert shown(text, "remarks", code="low_disk", level="warning") == 2
    assert shown(text, "remarks", code=NOTICE.code(), level="notice") == 1
    text = Meters().exposition(ignoring(known, WARNING))
    assert shown(text, "warnings") == 0
    assert shown(text, "remarks", code="low_disk", level="ignored") == 2


def test_metrics_of_a_tunnel() -> None:
    text = Meters().exposition(status(BOTH, **LEADING, services=[TUNNEL]))
    laptop = {"peer": "laptop", "service": "wg0"}
    assert b'nefia_tunnel_peers_connected{service="wg0"} 1.0' in text
    assert shown(text, "tunnel_handshake_timestamp_seconds", **laptop) == 60
    assert text.count(b"nefia_tunnel_received_bytes_total{") == 1


def test_metrics_without_a_leader() -> None:
    text = Meters().exposition(LEADERLESS)
    assert shown(text, "has_leader") == 0
    assert shown(text, "healthy") == 0
    assert shown(text, "leader_contact_age_seconds") == 12.34
    assert shown(text, "peer_connected", peer="node-2") == 0


def test_metrics_without_an_answer() -> None:
    text = Meters().exposition(None)
    assert shown(text, "up") == 0
    assert shown(text, "term") is None


def test_writes_are_counted() -> None:
    meters = Meters()
    meters.write_seconds.observe(0.003)
    meters.write_seconds.observe(7)
    text = meters.exposition(None)
    assert shown(text, "log_write_seconds_bucket", le="0.002") == 0
    assert shown(text, "log_write_seconds_bucket", le="0.005") == 1
    assert shown(text, "log_write_seconds_count") == 2


def test_elections_are_counted() -> None:
    meters = Meters()
    for old, new in pairwise(
        (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.PRE_CANDIDATE, Role.CANDIDATE)
    ):
        meters.on_notice(RoleChanged(old, new, 2, None, ""))
    meters.on_notice(RoleChanged(Role.CANDIDATE, Role.LEADER, 2, "node-1", ""))
    meters.on_notice(LeaderChanged(2, "node-1"))
    meters.on_notice(RoleChanged(Role.FOLLOWER, Role.LEADER, 2, "node-1", "it resumes its term"))
    text = meters.exposition(None)
    assert shown(text, "elections_begun_total") == 2
    assert shown(text, "elections_won_total") == 1


@pytest.mark.parametrize(
    "file",
    [
        "packaging/prometheus-alerts.yaml",
        "packaging/grafana-dashboard.json",
        "docs/reference/metrics.md",
    ],
)
def test_metrics_named_elsewhere_exist(file: str) -> None:
    """Alerts and dashboards with a wrong metric name would stay silent forever."""
    known = replace(
        status(HEARD, WARNING, **LEADING),
        certificate_expires_at="2026-01-02T00:00:00Z",
        services=[RUNNING, TUNNEL],
        last_contact_ms=1,
        last_failover=LastFailover(
            at="2026-01-01T00:00:00Z", old="node-2", new="node-1", downtime_ms=1500, detail=""
        ),
    )
    exposed = samples(Meters().exposition(known, MEMBERS, QUEUES))
    names = {name for name, _ in exposed} | {
        name.removesuffix("_count") for name, _ in exposed if name.endswith("_count")
    }
    text = (ROOT / file).read_text()
    used = set(re.findall(r"\bnefia_[a-z_]+", text))
    assert len(used) > 10
    assert used - names == set()
    if file.endswith(".md"):
        undocumented = {n for n in names if not re.search("_(bucket|sum|count|created)$", n)}
        assert undocumented - used == set()


def test_the_alerts_are_yaml_and_the_dashboard_json() -> None:
    alerts = YAML(typ="safe").load(ROOT / "packaging/prometheus-alerts.yaml")
    rules = alerts["groups"][0]["rules"]
    assert all({"alert", "expr", "labels", "annotations"} <= rule.keys() for rule in rules)
    dashboard = json.loads((ROOT / "packaging/grafana-dashboard.json").read_text())
    assert all(panel["targets"] for panel in dashboard["panels"])

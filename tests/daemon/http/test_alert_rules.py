"""The shipped alert rules, run by Prometheus's `promtool` on the metrics of sample statuses."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from nefia.daemon.http.metrics import Meters
from tests import ROOT
from tests.admin.statuses import BOTH, FAILED, LEADING, NONE, gone, peer, status

PROMTOOL = shutil.which("promtool")
pytestmark = pytest.mark.skipif(PROMTOOL is None, reason="needs promtool")

MINUTES = 20
"""How long each scrape is repeated. It exceeds the `for` of all rules but one."""
HEARD = [peer("node-2", heard_ms=40), peer("node-3", heard_ms=35)]
DOWN = FAILED | {"failures": 1}
STOPPED = DOWN | {"state": "stopped", "wanted": False, "error": None}
WAITING = status([], **NONE, state="Uninitialized", healthy=False, failure_tolerance=0)
LEADERLESS = status([gone("node-2"), gone("node-3")], **NONE, healthy=False, failure_tolerance=-1)
ALONE = status([], **LEADING, voters=["node-1"], quorum=1, failure_tolerance=0)
WEEK = "1970-01-08T00:00:00Z"
"""promtool's clock starts in 1970."""


def leader(**changes: Any) -> Any:
    return status(HEARD, **LEADING, **changes)


def scrape(shown: Any) -> str:
    return Meters().exposition(shown, (), {}).decode()


def series(instance: str, scrapes: Sequence[str]) -> Iterator[dict[str, str]]:
    values: dict[str, list[str]] = {}
    for step, text in enumerate(scrapes):
        for family in text_string_to_metric_families(text + "up 1\n"):
            for sample in family.samples:
                labels = sample.labels | {"job": "nefia", "instance": instance}
                pairs = ",".join(f"{name}={json.dumps(value)}" for name, value in labels.items())
                steps = values.setdefault(
                    f"{sample.name}{{{pairs}}}", [f"_x{MINUTES}"] * len(scrapes)
                )
                steps[step] = f"{sample.value:f}+0x{MINUTES - 1}"
    return ({"series": name, "values": " ".join(steps)} for name, steps in values.items())


def assert_fires(directory: Path, nodes: Sequence[Sequence[str]], alerts: Sequence[str]) -> None:
    """`nodes` has each node's scrapes. `alerts` are "name severity", and perhaps a code."""
    expected = [
        {"labels": "{" + ",".join(f'{n}="{v}"' for n, v in labels) + "}", "value": 1}
        for each in alerts
        for labels in [zip(("alertname", "severity", "code"), each.split(), strict=False)]
    ]
    check = {
        "expr": 'group by (alertname, severity, code) (ALERTS{alertstate="firing"})',
        "eval_time": f"{MINUTES * len(nodes[0]) - 1}m",
        "exp_samples": expected,
    }
    inputs = [each for number, node in enumerate(nodes) for each in series(f"n{number}", node)]
    test = {
        "rule_files": [str(ROOT / "packaging/prometheus-alerts.yaml")],
        "tests": [{"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}],
    }
    (directory / "test.yaml").write_text(json.dumps(test))
    done = subprocess.run(
        [str(PROMTOOL), "test", "rules", str(directory / "test.yaml")],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stdout + done.stderr


CASES: dict[str, tuple[list[Any], list[str]]] = {
    "all is well": ([leader(), status(BOTH, services=[DOWN | {"state": "stopped"}])], []),
    "an operator has stopped a service": ([leader(services=[STOPPED])], []),
    "a service fails": (
        [leader(services=[STOPPED, DOWN | {"name": "web"}])],
        ["NefiaServiceDown critical"],
    ),
    "the leader lacks a service": (
        [leader(services_left_out=["vpn"])],
        ["NefiaServiceDown critical"],
    ),
    "new nodes wait for a cluster": ([WAITING, WAITING], []),
    "a new cluster has its first node": ([ALONE, WAITING], []),
    "a new certificate lasts a week": ([leader(certificate_expires_at=WEEK)], []),
    "the quorum is lost": ([LEADERLESS, WAITING], ["NefiaNoLeader critical"]),
    "a voter is gone": (
        [status([HEARD[0], gone("node-3")], **LEADING, failure_tolerance=0, healthy=False)],
        ["NefiaNoFailureTolerance warning"],
    ),
}


@pytest.mark.parametrize(("statuses", "alerts"), CASES.values(), ids=CASES.keys())
def test_alerts(tmp_path: Path, statuses: list[Any], alerts: list[str]) -> None:
    assert_fires(tmp_path, [[scrape(each)] for each in statuses], alerts)


def test_a_cluster_that_has_lost_its_data_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    assert_fires(tmp_path, [[scrape(ALONE), scrape(WAITING)]], ["NefiaNoLeader critical"])


def test_a_node_that_never_joins(tmp_path: Path) -> None:
    assert_fires(tmp_path, [4 * [scrape(WAITING)]], ["NefiaNotAMember warning"])

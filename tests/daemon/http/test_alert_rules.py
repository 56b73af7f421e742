"""The shipped alert rules, run by Prometheus's `promtool` on the metrics of sample statuses."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from nefia.api.remarks import Coded, Fault, Remark, StatusWarning, declared
from nefia.api.remarks.roles import RoleVacant
from nefia.api.status import Disk, Status
from nefia.daemon.http.metrics import Meters
from tests import ROOT
from tests.diagnosis.statuses import (
    BOTH,
    LEADING,
    NONE,
    NOTICE,
    STATE_SIZE,
    WARNING,
    failed,
    gone,
    ignoring,
    peer,
    status,
)

pytestmark = pytest.mark.realtime

PROMTOOL = shutil.which("promtool")
RULES = ROOT / "packaging/prometheus-alerts.yaml"

MINUTES = 20
"""How long each scrape is repeated. It exceeds the `for` of all rules but one."""
HEARD = [peer("node-2", heard_ms=40), peer("node-3", heard_ms=35)]
STOPPED = failed(state="stopped", wanted=False, error=None)
FINISHING = failed(state="stopping", awaits_jobs=True, error=None)
WAITING = status([], **NONE, state="Uninitialized", healthy=False, failure_tolerance=0)
LEADERLESS = status([gone("node-2"), gone("node-3")], **NONE, healthy=False, failure_tolerance=-1)
ALONE = status([], **LEADING, voters=["node-1"], quorum=1, failure_tolerance=0)
UNSAFE = {"entries_lost", "fencing_failed", "split_brain", "state_differs", "replaced_cluster_runs"}
WEEK = "1970-01-08T00:00:00Z"
"""promtool's clock starts in 1970."""


def leader(*remarks: Remark, **changes: Any) -> Status:
    return status(HEARD, *remarks, **LEADING, **changes)


def scrape(shown: Status) -> str:
    return Meters().exposition(shown).decode()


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
    if PROMTOOL is None:
        pytest.skip("needs promtool")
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
        "rule_files": [str(RULES)],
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


CASES: dict[str, tuple[list[Status], list[str]]] = {
    "all is well": ([leader(), status(BOTH, services=[failed(state="stopped")])], []),
    "an operator has stopped a service": ([leader(services=[STOPPED])], []),
    "a worker finishes its jobs": ([leader(services=[FINISHING])], []),
    "a service fails": (
        [leader(services=[STOPPED, failed(name="web")])],
        ["NefiaServiceDown critical"],
    ),
    "the leader lacks a service": (
        [leader(services_left_out=["vpn"])],
        ["NefiaServiceDown critical"],
    ),
    "new nodes wait for a cluster": ([WAITING, WAITING], []),
    "a new cluster has its first node": ([ALONE, WAITING], []),
    "a new certificate lasts a week": ([leader(certificate_expires_at=WEEK)], []),
    "a warning": ([leader(WARNING, NOTICE)], ["NefiaWarning warning low_disk"]),
    "an ignored warning and a notice": ([ignoring(leader(WARNING, NOTICE), WARNING)], []),
    "nobody has the role": (
        [leader(RoleVacant("db", "node-1"))],
        ["NefiaRoleMisplaced critical role_vacant"],
    ),
    "the quorum is lost": ([LEADERLESS, WAITING], ["NefiaNoLeader critical"]),
    "a voter is gone": (
        [status([HEARD[0], gone("node-3")], **LEADING, failure_tolerance=0, healthy=False)],
        ["NefiaNoFailureTolerance warning"],
    ),
}


@pytest.mark.parametrize(("statuses", "alerts"), CASES.values(), ids=CASES.keys())
def test_alerts(tmp_path: Path, statuses: list[Status], alerts: list[str]) -> None:
    assert_fires(tmp_path, [[scrape(each)] for each in statuses], alerts)


def test_a_cluster_that_has_lost_its_data_is_not_taken_for_a_new_one(tmp_path: Path) -> None:
    assert_fires(tmp_path, [[scrape(ALONE), scrape(WAITING)]], ["NefiaNoLeader critical"])


def test_a_node_that_never_joins(tmp_path: Path) -> None:
    assert_fires(tmp_path, [4 * [scrape(WAITING)]], ["NefiaNotAMember warning"])


def with_every_warning() -> Status:
    """Return a status that also has the figures for the rules that repeat a warning."""
    shown = leader(
        disk=Disk(free_bytes=1, size_bytes=2**40),
        state_size=replace(STATE_SIZE, ratio=0.9, memory_bytes=2**20),
        certificate_expires_at=WEEK,
    )
    shown.show(Coded(code, "warning", code) for code in declared(StatusWarning))
    return shown


def test_every_warning_fires_under_its_code(tmp_path: Path) -> None:
    by_code = [
        f"NefiaUnsafe critical {code}" if code in UNSAFE else f"NefiaWarning warning {code}"
        for code in declared(StatusWarning)
    ]
    names = ("DiskLow", "StateNearlyFull", "MemberTooSmall", "CertificateExpires")
    by_figure = [f"Nefia{name} warning" for name in names]
    assert_fires(tmp_path, [[scrape(with_every_warning())]], by_code + by_figure)


def test_an_ignored_warning_fires_no_other_rule_either(tmp_path: Path) -> None:
    shown = with_every_warning()
    shown.show(
        each if each.code == "slow_voters" else replace(each, level="ignored")
        for each in shown.remarks
    )
    assert_fires(tmp_path, [[scrape(shown)]], ["NefiaWarning warning slow_voters"])


def test_a_node_of_an_older_version_is_still_watched(tmp_path: Path) -> None:
    """It lacks the metrics that would silence a rule."""
    text = scrape(leader(services=[failed()], certificate_expires_at=WEEK))
    older = re.sub(r"(?m)^nefia_(service_wanted|warnings|notices).*\n", "", text)
    alerts = ["NefiaServiceDown critical", "NefiaCertificateExpires warning"]
    assert_fires(tmp_path, [[older]], alerts)


def test_the_rules_name_only_declared_codes() -> None:
    patterns = re.findall(r'code[=!]~?"([^"]+)"', RULES.read_text())
    named = {code for pattern in patterns for code in pattern.split("|")}
    assert UNSAFE < named <= declared(StatusWarning).keys() | declared(Fault).keys()

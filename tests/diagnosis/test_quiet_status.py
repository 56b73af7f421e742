"""Status says nothing that asks for nothing, and names a cause once."""

import pytest
from msgspec.structs import replace

from nefia.api.conditions import Condition
from nefia.api.faults import faults_of
from nefia.api.folding import folded
from nefia.api.remarks.data import DataPinned
from nefia.api.remarks.faults import ServiceDown
from nefia.api.remarks.node import NodeSuspect
from nefia.api.remarks.tasks import QueueNotServed
from nefia.diagnosis.brief import brief
from nefia.diagnosis.verdict import verdict_of
from tests.cli.answers import HEARD
from tests.cli.fake_daemon import FakeDaemon, run
from tests.diagnosis.statuses import LEADING, failed, sent, status


@pytest.mark.parametrize("notice", [DataPinned("db", "node-1"), NodeSuspect("node-2", 9)])
def test_a_routine_notice_is_only_in_the_wide_form_and_in_json(tmp_path, monkeypatch, notice):
    monkeypatch.setenv("NEFIA_STATE_DIR", str(tmp_path))
    healthy = sent(status(HEARD, notice, **LEADING))
    with FakeDaemon(tmp_path, is_exact=True, status=healthy, conditions={"conditions": []}):
        assert run("status").stderr == ""
        assert run("status", "--check").stderr == ""
        assert f"code: {notice.code()}" in run("status", "-o", "wide").stderr
        assert f'"{notice.code()}"' in run("status", "-o", "json").stdout


def test_only_the_service_that_has_the_cause_gets_a_step_and_an_alert():
    database = replace(failed(), name="db")
    waiting = [
        replace(database, name=name, error="it waits for db", held_up_by="db")
        for name in ("shop", "mailer")
    ]
    shown = status(HEARD, **LEADING, services=[database, *waiting])
    verdict = verdict_of(shown)

    [fault] = [each for each in brief(verdict, shown) if each.startswith("fault: ")]
    assert "service db is down" in fault
    assert "shop" not in fault
    assert "shop, mailer can do without it, run nefia service stop db" in verdict.next_step
    assert [each.has_lasted(3600) for each in faults_of(shown)] == [True, False, False]


def test_nobody_is_told_to_repair_a_service_that_may_only_migrate():
    waiting = ServiceDown("mailer", "waiting", "node-1", "it waits for shop", held_up_by="shop")
    assert waiting.first_step() == "See with nefia service list why shop does not run yet."


@pytest.mark.parametrize(
    ("of_down_service", "of_running_service", "is_folded"),
    [((), (), False), (("mails",), (), True), (("mails",), ("mails",), False)],
)
def test_a_queue_is_folded_only_while_all_its_workers_are_down(
    of_down_service, of_running_service, is_folded
):
    down = replace(failed(), queues=of_down_service)
    running = replace(down, name="other", state="running", error=None, queues=of_running_service)
    [fault] = faults_of(status(HEARD, **LEADING, services=[down, running]))
    unserved = QueueNotServed("mails", task=1, host="", ready=1, waited_ms=300_000)
    folds = folded([Condition.of(each.coded(), "", "") for each in (fault, unserved)])
    assert len(folds) == (1 if is_folded else 2)

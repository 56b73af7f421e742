"""The rule by which a version passes or fails its trial."""

from unittest.mock import Mock

import pytest

from nefia.api.remarks.data import DataUndeclared
from nefia.api.remarks.units import UnitNotReloaded
from nefia.api.services import BEFORE_START_RUNS, ServiceDetail, ServiceStatus
from nefia.config.push.store import Version
from nefia.node.leader_services import LeaderServices
from nefia.provisioning.push.judge import STALLED_SECONDS, STEADY_SECONDS, Judge, Verdict
from nefia.provisioning.push.trials import TrialKeeper

CRASH = "No module named 'stripe'"


def service(state, seconds=1000, name="web", **fields):
    usual = {"kind": "command", "term": 1, "error": None, "failures": 0, "stop_timeout_ms": 600_000}
    return ServiceStatus(name=name, state=state, since_ms=int(1000 * seconds), **usual | fields)


def crashed(name="web"):
    return service("waiting", name=name, error=CRASH, failures=1)


def judged(services_at, changed=("web",), **options):
    """Return the second of the verdict, and its error."""
    judge = Judge(changed, **options)
    for now in range(1000):
        if verdict := judge.see(services_at(now), now):
            return now, verdict.error
    raise AssertionError("the trial does not end")


@pytest.mark.parametrize("has_run_for", [0, 3600])
def test_a_changed_service_must_stay_ready_whether_it_has_restarted_or_reloaded(has_run_for):
    assert judged(lambda now: [service("running", has_run_for + now)]) == (STEADY_SECONDS, "")


def test_a_restart_between_two_looks_begins_the_time_again():
    def restarting(now):
        return [service("running", 60 + now if now < 3 else now - 3)]

    assert judged(restarting) == (3 + STEADY_SECONDS, "")


@pytest.mark.parametrize(
    ("before", "seconds"),
    [
        (service("starting"), 100),
        (service("starting", waits_for=BEFORE_START_RUNS), 500),
        (service("running"), 7),
    ],
)
def test_a_late_failure_fails_the_version(before, seconds):
    verdict = judged(lambda now: [before if now < seconds else crashed()])
    assert verdict == (seconds, f"web: {CRASH}")


def test_a_unit_that_has_refused_its_files_fails_the_version():
    detail = ServiceDetail().with_remarks(UnitNotReloaded("haproxy.service"))
    assert "haproxy.service" in judged(lambda now: [service("running", detail=detail)])[1]


def test_a_unit_with_undeclared_data_fails_a_version_but_not_the_way_back():
    fault = DataUndeclared("web", ("/var/lib/web",), "/var/lib/web/rows", shares=())
    services = [service("running", detail=ServiceDetail().with_remarks(fault))]
    assert "/var/lib/web" in judged(lambda now: services)[1]
    assert judged(lambda now: services, is_way_back=True) == (STEADY_SECONDS, "")


def test_a_container_that_has_crashed_once_must_recover():
    def recovering(now):
        return [service("running", now, waits_for="db has just exited" * (5 < now < 15))]

    assert judged(recovering) == (15 + STEADY_SECONDS, "")


def test_a_container_that_keeps_crashing_fails_the_version_despite_its_pauses():
    def looping(now):
        return [service("running", now, waits_for="db has just exited" * (now % 15 >= 5))]

    assert "db has just exited" in judged(looping)[1]


def test_a_service_that_cannot_begin_its_start_fails_the_version():
    def blocked(now):
        retrying = service("starting", name="other", failures=now + 1)
        return [retrying, service("waiting", error="eth7 is down")]

    seconds, error = judged(blocked)
    assert seconds == STALLED_SECONDS
    assert "eth7 is down" in error


def test_the_jobs_of_a_removed_worker_are_awaited_while_the_old_code_serves_them():
    def finishing(now):
        worker = service("stopping", now, name="jobs", awaits_jobs=True)
        return [service("running"), worker] if now < 300 else [service("running", now - 300)]

    assert judged(finishing, changed=("web", "jobs")) == (300 + STEADY_SECONDS, "")


def test_a_stop_that_outlasts_its_timeout_is_not_awaited_for_good():
    assert judged(lambda now: [service("stopping", now)])[1]


def test_the_failures_of_an_earlier_tenure_do_not_count():
    earlier = service("stopped", error=CRASH, failures=3)
    assert judged(lambda now: [earlier if now < 2 else service("running", now - 2)])[1] == ""


def test_no_service_counts_that_is_unchanged():
    assert Judge(["web"]).see([crashed("other")], now=0) == Verdict()


def test_a_service_that_an_operator_has_stopped_neither_passes_nor_fails():
    stopped = service("stopped", wanted=False)
    assert Judge(["web"]).see([stopped], now=0) == Verdict(stopped=("web",), has_run=False)

    judge = Judge(["web", "dns"])
    both = [stopped, service("running", name="dns")]
    assert judge.see(both, now=0) is None
    assert judge.see(both, now=STEADY_SECONDS) == Verdict(stopped=("web",), has_run=True)


def test_a_witness_that_leads_for_a_moment_passes_no_version():
    receiver = Mock(is_installing=False, in_force=Version(), why_behind=lambda: "")
    keeper = TrialKeeper(Mock(clock=Mock(now=lambda: 0.0)), receiver, Mock())
    keeper.attach(Mock(services=LeaderServices()))
    assert keeper._look(Judge(["web"]), version=2) is None

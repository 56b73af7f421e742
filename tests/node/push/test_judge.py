"""The rule by which a version passes or fails its trial."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from nefia.api.remarks.data import DataUndeclared
from nefia.api.remarks.units import UnitNotReloaded
from nefia.api.services import BEFORE_START_RUNS, ServiceDetail, ServiceStatus
from nefia.config.push.store import Version
from nefia.config.queue_worker import queues_judged_by_tasks
from nefia.config.schema.services import CommandConfig
from nefia.node.leader_services import LeaderServices
from nefia.provisioning.push.judge import (
    STALLED_SECONDS,
    STEADY_SECONDS,
    Coverage,
    Judge,
    TrialResult,
    why_tasks_fail,
)
from nefia.provisioning.push.trials import TrialKeeper
from nefia.state.cluster.placement import AUTO_FAILURES
from nefia.state.queue.streaks import Streak
from nefia.state.records import Trial, Unproven

CRASH = "No module named 'stripe'"


def service(state, seconds=1000, name="web", **fields):
    usual = {"kind": "command", "term": 1, "error": None, "failures": 0, "stop_timeout_ms": 600_000}
    return ServiceStatus(name=name, state=state, since_ms=int(1000 * seconds), **usual | fields)


def crashed(name="web"):
    return service("waiting", name=name, error=CRASH, failures=1)


def covering(*changed, **more):
    sets = {key: frozenset(names) for key, names in more.items()}
    awaited = frozenset(changed).union(sets.pop("awaited", ()), sets.get("dependants", ()))
    return Coverage(awaited, frozenset(changed), **sets)


def verdict_on(services_at, coverage):
    """Return the second of the verdict and the verdict, or None if the trial goes on."""
    judge = Judge(coverage)
    for now in range(1000):
        services = services_at(now)
        for each in services:
            if each.error == CRASH and each.state == "waiting":
                judge.note_failure(each.name, each.error)
        if verdict := judge.see(services, now):
            return now, verdict
    return None


def judged(services_at, changed=("web",), **more):
    """Return the second of the verdict, and its error."""
    now, verdict = verdict_on(services_at, covering(*changed, **more))
    return now, verdict.error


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
    assert judged(lambda now: services, changed=(), awaited=["web"]) == (STEADY_SECONDS, "")


def test_a_container_that_has_crashed_once_must_recover():
    def recovering(now):
        return [service("running", now, waits_for="db has just exited" * (5 < now < 15))]

    assert judged(recovering) == (15 + STEADY_SECONDS, "")


def test_a_container_that_keeps_crashing_fails_the_version_despite_its_pauses():
    def looping(now):
        return [service("running", now, waits_for="db has just exited" * (now % 15 >= 5))]

    assert "db has just exited" in judged(looping)[1]


def blocked(now):
    retrying = service("starting", name="other", failures=now + AUTO_FAILURES)
    return [retrying, service("waiting", error="eth7 is down")]


def test_a_service_that_waits_for_what_the_version_has_brought_fails_it():
    seconds, error = judged(blocked, with_new_needs=["web"])
    assert seconds == STALLED_SECONDS
    assert "eth7 is down" in error


def test_no_time_counts_while_the_last_good_version_could_not_start_either():
    assert verdict_on(blocked, covering("web")) is None
    judge = Judge(covering("web"))
    judge.see(blocked(0), now=0)
    assert "eth7 is down" in judge.paused_because
    judge.see([service("running")], now=1)
    assert not judge.paused_because


def test_a_dependant_fails_the_version():
    services = [service("running", name="db"), crashed()]
    assert judged(lambda now: services, ["db"], dependants=["web"]) == (0, f"web: {CRASH}")


def test_a_way_back_outlasts_its_failures_for_long_enough_to_fail_over():
    seconds, error = judged(lambda now: [crashed()], changed=(), awaited=["web"])
    assert seconds == STALLED_SECONDS
    assert CRASH in error


@pytest.mark.parametrize(
    ("earlier_at", "seconds", "recovered"),
    [
        (lambda now: service("starting") if now < 5 else service("running", now - 5), 15, ("web",)),
        (lambda now: service("running", now) if now < 5 else crashed(), 10, ()),
        (lambda now: service("running", waits_for="500" * (now == 5)), 10, ()),
        (lambda now: service("waiting", error="it waits for db"), 10, ()),
    ],
    ids=["passes", "crashes", "fails a check", "waits"],
)
def test_a_service_that_was_down_before_may_pass_but_fails_nothing(earlier_at, seconds, recovered):
    coverage = covering("mail", down_before=["web"])
    found = verdict_on(lambda now: [service("running", name="mail"), earlier_at(now)], coverage)
    assert found == (seconds, TrialResult(has_run=True, recovered=recovered))


def test_a_removed_service_of_a_failed_version_has_recovered():
    _, verdict = verdict_on(lambda now: [service("running")], covering("web", down_before=["old"]))
    assert verdict.recovered == ("old",)


def test_a_way_back_blames_only_a_stopped_service_with_untried_files():
    unproven = [Unproven("shop", 1, changed_in=2), Unproven("web", 2, changed_in=4)]
    way_back = Trial(4, ("shop", "web"), replaces=3)
    assert Coverage.of(way_back, unproven).changed == set()
    resumed = replace(way_back, state="untried", stopped=("shop", "web"))
    assert Coverage.of(resumed, unproven).changed == {"shop"}


def test_a_check_is_excused_only_while_another_service_restarts_for_the_push():
    judge = Judge(covering("web", dependants=["proxy"]))
    judge.see([service("starting"), service("starting", name="proxy")], now=5)
    assert judge.excuses_check("proxy", since=5.05)
    judge.see([service("running"), service("starting", name="proxy")], now=6)
    assert judge.excuses_check("proxy", since=5)
    assert not judge.excuses_check("proxy", since=6)
    assert not judge.excuses_check("web", since=5)

    assert judge.excuses_check("other", since=6)
    judge.note_excused_start("proxy")
    judge.see([service("running"), service("starting", name="proxy")], now=7)
    assert not judge.excuses_check("other", since=7)


def test_the_jobs_of_a_removed_worker_are_awaited_while_the_old_code_serves_them():
    def finishing(now):
        worker = service("stopping", now, name="jobs", awaits_jobs=True)
        return [service("running"), worker] if now < 300 else [service("running", now - 300)]

    assert judged(finishing, changed=("web", "jobs")) == (300 + STEADY_SECONDS, "")


def test_a_stop_that_outlasts_its_timeout_is_not_awaited_for_good():
    assert judged(lambda now: [service("stopping", now)])[1]


@pytest.mark.parametrize("state", ["stopped", "starting"])
def test_the_failures_from_before_the_trial_do_not_count(state):
    earlier = service(state, error=CRASH, failures=3)
    assert judged(lambda now: [earlier if now < 2 else service("running", now - 2)])[1] == ""


def test_no_service_counts_that_is_unchanged():
    assert Judge(covering("web")).see([crashed("other")], now=0) == TrialResult()


def test_a_service_that_an_operator_has_stopped_neither_passes_nor_fails():
    stopped = service("stopped", wanted=False)
    assert Judge(covering("web")).see([stopped], now=0) == TrialResult(
        stopped=("web",), has_run=False
    )

    proxy = service("running", name="proxy")
    resting = Judge(covering("web", dependants=["proxy"])).see([stopped, proxy], now=0)
    assert resting == TrialResult(stopped=("web",), has_run=False)

    judge = Judge(covering("web", "dns"))
    both = [stopped, service("running", name="dns")]
    assert judge.see(both, now=0) is None
    assert judge.see(both, now=STEADY_SECONDS) == TrialResult(stopped=("web",), has_run=True)


@pytest.mark.parametrize(
    ("streak", "fails"),
    [
        (Streak(last_success_ms=1500, began_ms=2500, tasks=3), True),
        (Streak(last_success_ms=1500, began_ms=2500, tasks=2), False),
        (Streak(last_success_ms=2200, began_ms=2500, tasks=3), False),
        (Streak(last_success_ms=0, began_ms=500, tasks=8), False),
        (Streak(), False),
    ],
    ids=["fails all", "two tasks", "one has succeeded", "failing before", "no tasks"],
)
def test_a_worker_that_fails_all_its_tasks(streak, fails):
    assert bool(why_tasks_fail("mail", streak, pushed_ms=1000, started_ms=2000)) == fails


@pytest.mark.parametrize(
    ("keys", "queues"),
    [
        ({"run": ("nefia", "queue", "work", "--queue=mail", "--", "send", "--ssh")}, ["mail"]),
        ({"run": ("nefia", "queue", "work", "--queue", "fleet", "--ssh", "--", "ssh")}, []),
        ({"run": ("python", "worker.py"), "queues": ("mail",), "finishes_jobs": True}, ["mail"]),
        ({"run": ("python", "shop.py"), "queues": ("mail",)}, []),
    ],
)
def test_the_queues_by_which_a_service_is_judged(keys, queues):
    assert queues_judged_by_tasks(CommandConfig(name="worker", **keys)) == queues


def test_a_witness_that_leads_for_a_moment_passes_no_version():
    receiver = Mock(is_installing=False, in_force=Version(), why_behind=lambda: "")
    keeper = TrialKeeper(Mock(clock=Mock(now=lambda: 0.0)), Mock(), receiver, Mock())
    keeper.attach(Mock(services=LeaderServices(), may_lead=False))
    assert keeper._look(Judge(covering("web")), version=2) is None

"""What the leader pushes for a schedule, and what the state makes of it."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from attrs import evolve

from nefia.api.queue import RUN_PAYLOAD, key_of_run
from nefia.base.timetable import Timetable
from nefia.node.cluster.from_backup import _carried_over
from nefia.node.monitors.clock_skew import agreed_time
from nefia.node.schedules import MAX_COUNTED_RUNS, next_change
from nefia.state import commands as c
from nefia.state.machine import Machine
from nefia.state.records import CANCELLED, DEAD, LEASED, Refusal
from nefia.state.restore import steps
from tests.node.schedules import NAME, Scheduled, at
from tests.state.filling import LIMIT, fill, push, reloaded

HOUR = 3600
DAY = 24 * HOUR
NOON = at("2027-05-01T12:00:00Z")
FIRST = at("2027-05-02T04:30:00Z")


@pytest.fixture
def nightly():
    return Scheduled("30 4 * * *", NOON)


def states(driver):
    return [task.state for task in driver.machine.list_tasks(NAME)[0]]


def test_a_new_schedule_begins_with_its_next_time(nightly):
    assert nightly.runs_at(FIRST - 1) == []
    assert nightly.runs_at(FIRST) == [FIRST]
    assert nightly.runs_at(FIRST + DAY - 1) == []
    assert nightly.record.missed == 0


def test_a_changed_or_rolled_back_schedule_makes_up_for_nothing(nightly):
    original = nightly.job
    nightly.job = evolve(original, timetable=Timetable("0 13 * * *", "UTC"))
    assert nightly.runs_at(NOON + 2 * HOUR) == []
    nightly.job = original
    assert nightly.runs_at(FIRST + HOUR) == []
    assert nightly.runs_at(FIRST + DAY) == [FIRST + DAY]


def test_the_second_of_two_repeated_hours_starts_no_run():
    job = Scheduled("30 2 * * *", at("2027-10-31T02:10:00+01:00"), "Europe/Berlin")
    assert job.runs_at(at("2027-10-31T02:31:00+01:00")) == []


def test_after_a_year_without_a_leader_only_the_newest_run_is_made_up_for():
    job = Scheduled("* * * * *", NOON)
    assert job.runs_at(NOON + 365 * DAY + 30) == [NOON + 365 * DAY]
    assert job.record.missed == MAX_COUNTED_RUNS


def test_a_run_outlasts_a_change_of_its_service_that_is_undone(nightly):
    nightly.go_to(FIRST)
    nightly.look()
    nightly.claim(NAME)
    nightly.do(c.EndSchedule(NAME))
    nightly.look()
    assert states(nightly) == [LEASED]


def test_a_removed_schedule_leaves_no_waiting_run(nightly):
    nightly.go_to(FIRST)
    nightly.look()
    nightly.do(c.EndSchedule(NAME))
    assert states(nightly) == [CANCELLED]
    assert nightly.record is None


def test_an_interrupted_run_with_one_attempt_is_dead():
    job = Scheduled("30 4 * * *", NOON, max_attempts=1)
    job.go_to(FIRST)
    job.look()
    job.claim(NAME)
    assert job.runs_at(FIRST + 60) == []
    assert states(job) == [DEAD]
    assert job.machine.outstanding_tasks()
    assert job.runs_at(FIRST + DAY) == [FIRST + DAY]
    assert not job.machine.outstanding_tasks()


@pytest.mark.parametrize(
    ("times", "agreed"),
    [
        ([100, 101, 10**9], 100),
        ([0, 1000, 1001], 1000),
        ([100, 101, 150], 101),
        ([100, 10**9], None),
        ([100], None),
    ],
)
def test_one_wrong_clock_of_three_does_not_tell_the_time(times, agreed):
    assert agreed_time(times, needed=2) == agreed


@pytest.mark.parametrize("days", [1, 2, 400])
def test_a_run_that_is_recorded_in_the_future_blocks_none(nightly, days):
    assert nightly.runs_at(NOON + 1, clock=NOON + days * DAY) == [FIRST + (days - 1) * DAY]
    assert nightly.runs_at(NOON + 60) == []
    for night in range(3):
        assert len(nightly.runs_at(FIRST + night * DAY)) == 1


@pytest.mark.parametrize("behind", [600, 50 * 365 * DAY])
def test_a_lone_node_that_boots_with_an_old_date_repeats_no_run(nightly, behind):
    assert nightly.runs_at(FIRST) == [FIRST]
    assert nightly.runs_at(FIRST + 300, clock=FIRST + 300 - behind) == []
    assert nightly.runs_at(FIRST + 900, clock=FIRST + (0 if behind < DAY else 900)) == []
    assert nightly.runs_at(FIRST + DAY) == [FIRST + DAY]
    assert nightly.record.missed == 0


def test_a_run_whose_task_has_gone_is_not_made_up_for_either(nightly):
    assert nightly.runs_at(FIRST) == [FIRST]
    nightly.do(c.RemoveTasks(("1",)))
    assert nightly.runs_at(FIRST + 300, clock=FIRST - DAY) == []
    assert nightly.runs_at(FIRST + 900) == []


def test_a_restored_schedule_repeats_no_run_of_the_past(nightly):
    nightly.go_to(FIRST)
    nightly.look()
    nightly.claim(NAME)
    saved = [*nightly.machine.snapshot_records()]
    nightly.go_to(FIRST + 2 * DAY + HOUR)
    from_backup = Machine.from_records(_carried_over(saved, nightly.now_ms))
    for step in steps("r", saved, 1):
        assert not isinstance(nightly.do(step), Refusal)

    for machine in (nightly.machine, from_backup):
        nightly.machine = machine
        assert nightly.runs_at(nightly.now) == []
        assert states(nightly) == [CANCELLED]
    assert nightly.runs_at(FIRST + 3 * DAY) == [FIRST + 3 * DAY]
    assert nightly.record.missed == 0


def test_a_timer_may_push_into_any_queue_but_a_schedules(nightly):
    def of_timer(queue):
        return c.PushPeriod((c.NewTask(b"{}", queue, key=f"{queue}@2027-05-01"),), queue, 1000)

    refusal = nightly.do(of_timer(NAME))
    assert refusal.code == "conflict"
    assert f"nefia service run {NAME}" in refusal.message
    assert nightly.task(of_timer("other")).queue == "other"


def test_a_flood_of_tasks_stops_no_run_and_a_run_without_room_stays_due(nightly):
    nightly.do(c.SetStateLimit(2 * LIMIT))
    for size in (10_000, 1):
        fill(nightly, lambda n, size=size: push(b"1" * size, queue="other"))
    assert nightly.runs_at(FIRST) == [FIRST]
    nightly.do(c.SetStateLimit(LIMIT))
    nightly.go_to(FIRST + DAY)
    assert nightly.refused(next_change(nightly.job, nightly.record, nightly.now)) == "overloaded"
    nightly.do(c.SetStateLimit(2 * LIMIT))
    assert nightly.runs_at(FIRST + DAY + HOUR) == [FIRST + DAY]


@pytest.mark.parametrize("claim", [c.ClaimTasksV4, c.ClaimOldestTasksV4])
def test_a_worker_of_all_queues_takes_no_run(nightly, claim):
    nightly.go_to(FIRST)
    nightly.look()
    nightly.machine = reloaded(nightly.machine)
    assert nightly.machine.ready("", "") == 0
    assert nightly.machine.next_ready_ms("", "") is None
    for queue in ("mail", "video", "mail"):
        nightly.do(push(b"1", queue=queue))

    assert nightly.machine.ready("", "") == 3
    taken = nightly.do(claim("w", queue="", host="", lease_ms=1000, limit=10)).tasks
    assert sorted(task.queue for task in taken) == ["mail", "mail", "video"]
    assert len(nightly.work()) == 1


def test_the_interrupted_run_of_a_removed_schedule_goes_to_no_other_worker(nightly):
    nightly.go_to(FIRST)
    nightly.look()
    nightly.claim(NAME)
    nightly.do(c.EndSchedule(NAME))
    nightly.go_to(FIRST + HOUR)
    assert not nightly.claims("")
    nightly.do(c.EndSchedule(NAME))
    assert states(nightly) == [CANCELLED]
    assert nightly.record is None


def test_a_schedule_that_comes_back_during_its_run_begins_with_its_next_time():
    job = Scheduled("* * * * *", NOON)
    job.go_to(NOON + 60)
    job.look()
    job.claim(NAME)
    job.do(c.EndSchedule(NAME))
    assert isinstance(job.look(clock=NOON + 150), c.BeginSchedule)


def test_another_task_is_not_taken_for_a_run(nightly):
    refusal = nightly.do(push(b'"an invoice"', queue=NAME))
    assert refusal.code == "conflict"
    assert f"nefia service run {NAME}" in refusal.message
    by_hand = c.NewTask(RUN_PAYLOAD, NAME, key=key_of_run(NAME, NOON + 1))
    assert nightly.task(c.PushTasks((by_hand,))).queue == NAME


@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Australia/Lord_Howe", "2027-04-03T15:00:00Z"),
        ("Australia/Lord_Howe", "2027-10-02T15:30:00Z"),
        ("Europe/Berlin", "2027-10-31T01:00:00Z"),
        ("America/Santiago", "2027-04-04T03:00:00Z"),
        ("Antarctica/Troll", "2027-10-31T01:00:00Z"),
    ],
)
@pytest.mark.parametrize(
    ("cron", "minutes", "hours"),
    [
        ("45 * * * *", [45], range(24)),
        ("0 */2 * * *", [0], range(0, 24, 2)),
        ("*/15 1,2,23 * * *", [0, 15, 30, 45], [1, 2, 23]),
    ],
)
def test_a_job_with_a_star_runs_whenever_the_clock_shows_its_time(
    zone, change, cron, minutes, hours
):
    quarters = range(at(change) - 4 * HOUR, at(change) + 4 * HOUR, 900)
    clocks = {each: datetime.fromtimestamp(each, ZoneInfo(zone)) for each in quarters}
    times = [each for each, it in clocks.items() if it.minute in minutes and it.hour in hours]
    timetable = Timetable(cron, zone)
    for moment in quarters:
        assert [*timetable.between(moment, quarters[-1])] == [it for it in times if it > moment]
        earlier = [it for it in times if it <= moment]
        assert timetable.newest(quarters[0] - 1, moment) == max(earlier, default=None)

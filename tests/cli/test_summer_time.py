"""`--period 24h` and its like, from a timer in local time, while the clocks change."""

import json
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from nefia.admin.actions.queue import _new_task
from nefia.api.queue import QueuePush
from nefia.state import commands as c
from tests.cli.fake_daemon import TASK, FakeDaemon, run
from tests.state.state_driver import Driver

BERLIN = ZoneInfo("Europe/Berlin")
NODES = 2


class Cluster:
    """The real queue behind a fake daemon, with a clock that the test sets."""

    def __init__(self):
        self.now = 0.0
        self.stood_still = 0.0
        """For how many seconds the cluster has been down, which its own time leaves out."""
        self.driver = Driver()
        self.runs = []

    def push(self, request):
        push = request.params
        tasks = tuple(map(_new_task, [push] if isinstance(push, QueuePush) else push.tasks))
        command = c.PushTasks(tasks)
        if push.period:
            command = c.PushPeriod(tasks, push.period.schedule, push.period.ends_in.ms)
        self.driver.now_ms = int((self.now - self.stood_still) * 1000)
        outcome = self.driver.do(command)
        for claimed in self.driver.claims(limit=10):
            self.runs.append(self.driver.task(c.AckTask(claimed.id, claimed.token, b"null")))
        shown = [*map(self._shown, outcome.tasks)]
        return {"task": shown[0], "tasks": shown, "changed": any(outcome.changed)}

    def get(self, request):
        return {"task": self._shown(self.driver.machine.get_task(request.params.id))}

    def _shown(self, task):
        created = datetime.fromtimestamp(task.created_ms / 1000 + self.stood_still, UTC)
        fields = {"id": task.id, "queue": task.queue, "host": task.host}
        fields["payload"] = json.loads(task.payload)
        return TASK | fields | {"created_at": created.isoformat()}

    def fire(self, moment, *options):
        """Push from each node, a second apart, and return their exit codes."""
        codes = set()
        for late in range(NODES):
            self.now = moment.timestamp() + late
            codes.add(run("queue", "push", "--queue=r", *options, "{}").exit_code)
        return codes


@pytest.fixture
def cluster_in(tmp_path, monkeypatch):
    cluster = Cluster()

    def cluster_in(zone):
        patch.setenv("TZ", zone.key)
        time.tzset()
        return cluster

    daemon = FakeDaemon(tmp_path, queue_push=cluster.push, queue_get=cluster.get)
    with daemon, monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: cluster.now)
        yield cluster_in
    time.tzset()


def firings(first, hours, count):
    """Arithmetic on a time with a zone keeps the time of day, as a timer does."""
    return [first + timedelta(hours=hours * number) for number in range(count)]


@pytest.mark.parametrize(
    ("zone", "first", "hours", "count"),
    [
        ("Europe/Berlin", "2026-03-27 01:30", 24, 6),
        ("Europe/Berlin", "2026-03-27 01:00", 24, 6),
        ("Europe/Berlin", "2026-03-27 04:30", 24, 6),
        ("Europe/Berlin", "2026-03-28 01:30", 12, 8),
        ("Europe/Berlin", "2026-03-28 21:00", 2, 8),
        ("Europe/Dublin", "2026-03-27 00:30", 24, 6),
        ("America/New_York", "2026-03-05 19:15", 24, 6),
        ("Australia/Lord_Howe", "2026-10-01 10:45", 24, 6),
        pytest.param("Europe/Berlin", "2026-03-27 01:30", 24, 370, marks=pytest.mark.release),
    ],
)
def test_each_firing_runs_once(cluster_in, zone, first, hours, count):
    cluster = cluster_in(ZoneInfo(zone))
    moments = firings(datetime.fromisoformat(first).replace(tzinfo=ZoneInfo(zone)), hours, count)
    for number, moment in enumerate(moments, 1):
        assert cluster.fire(moment, f"--period={hours}h") == {0}, moment
        assert len(cluster.runs) == number, moment


def test_each_host_runs_once_a_night_even_if_it_is_new(cluster_in):
    cluster = cluster_in(BERLIN)
    for moment in firings(datetime(2026, 3, 28, 1, 30, tzinfo=BERLIN), 24, 4):
        hosts = ["a", "b"] if moment.day >= 30 else ["a"]
        cluster.runs.clear()
        assert cluster.fire(moment, "--period=24h", f"--hosts={','.join(hosts)}") == {0}
        assert sorted(each.host for each in cluster.runs) == hosts


@pytest.mark.release
def test_more_frequent_pushes_still_make_one_task_for_each_period(cluster_in):
    cluster = cluster_in(BERLIN)
    for moment in firings(datetime(2026, 3, 28, 0, 30, tzinfo=UTC), 1, 71):
        # That evening Lebanon's clocks go forward, so its timers would push at the same two times.
        is_in_doubt = moment == datetime(2026, 3, 28, 23, 30, tzinfo=UTC)
        assert cluster.fire(moment, "--period=24h") == {int(is_in_doubt)}
    assert [each.key for each in cluster.runs] == ["r@1774656000", "r@1774742400", "r@1774828800"]


@pytest.mark.parametrize("month", [3, 10])
def test_a_timer_in_utc_keeps_its_keys(cluster_in, month):
    cluster = cluster_in(BERLIN)
    moments = firings(datetime(2026, month, 23, 23, 30, tzinfo=UTC), 24, 9)
    for moment in moments:
        cluster.fire(moment, "--period=24h")
    midnights = [each.replace(hour=0, minute=0).timestamp() for each in moments]
    assert [each.key for each in cluster.runs] == [f"r@{each:.0f}" for each in midnights]


def test_a_push_fails_if_an_outage_hides_the_age_of_the_last_run(cluster_in):
    cluster = cluster_in(BERLIN)
    cluster.fire(datetime(2026, 3, 29, 1, 30, tzinfo=BERLIN), "--period=24h")
    cluster.stood_still = 22 * 3600
    assert cluster.fire(datetime(2026, 3, 30, 1, 30, tzinfo=BERLIN), "--period=24h") == {1}


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("machine", "zone", "first", "hours", "lost"),
    [
        ("UTC", "Europe/Berlin", "2026-03-27 01:30", 24, 1),
        ("UTC", "Europe/Berlin", "2026-03-28 01:30", 12, 1),
        ("UTC", "Europe/Berlin", "2026-03-27 04:30", 24, 0),
        ("UTC", "Europe/Berlin", "2026-10-22 01:30", 24, 0),
        ("Europe/Berlin", "America/New_York", "2026-03-05 19:15", 24, 1),
        ("Asia/Tokyo", "Australia/Lord_Howe", "2026-10-01 10:45", 24, 1),
        ("UTC", "UTC", "2026-03-27 00:00", 24, 0),
        ("UTC", "UTC", "2026-03-27 23:30", 24, 0),
    ],
)
def test_a_timer_in_another_zone_runs_or_fails(cluster_in, machine, zone, first, hours, lost):
    cluster = cluster_in(ZoneInfo(machine))
    moments = firings(datetime.fromisoformat(first).replace(tzinfo=ZoneInfo(zone)), hours, 6)
    for moment in moments:
        cluster.runs.clear()
        codes = cluster.fire(moment, f"--period={hours}h")
        assert (codes, len(cluster.runs)) in (({0}, 1), ({1}, 0)), moment
        lost -= codes == {1}
    assert lost == 0

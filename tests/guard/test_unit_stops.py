"""The order in which the guard stops a unit. tests/trials/test_stops.py has a real systemd."""

import pytest

from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.effects import CallAction, Census, KillAll, SendToDaemon, Spawn, TakeCensus
from nefia.guard.ipc import Gone
from nefia.guard.kinds import systemd
from nefia.guard.state_machine import TenureMachine
from tests.guard.orders import SECRET, order

UNIT = "volume.service"


class Guard:
    """Runs the state machine beside a database that ends only when it is killed."""

    def __init__(self, monkeypatch):
        self.machine = TenureMachine(0.0, lambda: SECRET)
        self.now = 0.0
        self.database = None
        self.has_processes = False
        """The unit's cgroup has some."""
        self.hanging = ""
        self.failing = ""
        self.steps = []
        """The `what` of each command of the unit, and whether the database still ran then."""
        self.stop_errors = []
        self.plan = None
        monkeypatch.setattr(systemd._Unit, "is_present", lambda _: self.has_processes)
        self.machine.connect(0.0)
        self.machine.begin(0.0, 1, term=1, lease_end=1.0, stop_budget=0.5)

    def start(self, *, is_oneshot):
        config = SystemdConfig(name="volume", unit=UNIT)
        self.plan = systemd.plan_of(config, {}, (), is_oneshot=is_oneshot)
        self.machine.start(0.0, 2, order("volume", self.plan))
        self.machine.start(0.0, 3, order("database"))
        self.run_until(0.1)

    def run_until(self, end):
        while self.now < end:
            self.now += 0.01
            self.machine.tick(self.now)
            while effects := self.machine.take():
                for effect in effects:
                    self._perform(effect)

    def _perform(self, effect):
        match effect:
            case Spawn(is_main=True):
                self.database = effect.run
                self.machine.executed(self.now, effect.number)
            case Spawn():
                steps = (*self.plan.start, *self.plan.stop, *self.plan.after)
                what = next(it.what for it in steps if getattr(it, "argv", ()) == effect.argv)
                self.steps.append((what, self.database is not None))
                if what != self.hanging:
                    self._done(effect.number, "it has failed" if what == self.failing else "")
            case CallAction():
                self._done(effect.number, error_of(effect.step.action))
            case KillAll():
                self.database = None
            case TakeCensus():
                self.machine.seen(self.now, Census(frozenset({self.database} - {None})))
            case SendToDaemon(Gone(stop_error=error)) if error:
                self.stop_errors.append(error)

    def _done(self, number, error):
        self.machine.done(self.now, number, failed=bool(error), detail=error)

    @property
    def stops_beside_database(self):
        return [runs for what, runs in self.steps if what == f"systemctl stop {UNIT}"]


def error_of(action):
    try:
        action()
    except OSError as error:
        return str(error)
    return ""


@pytest.fixture
def guard(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "GATES", tmp_path)
    monkeypatch.setattr(systemd._Unit, "_find_cgroup", lambda self: None)
    made = Guard(monkeypatch)
    yield made
    made.plan.fence()


def test_after_the_lease_a_toggle_stops_once_the_others_are_gone(guard):
    guard.start(is_oneshot=True)
    guard.run_until(1.2)
    assert guard.stops_beside_database == []
    guard.run_until(1.4)
    assert guard.stops_beside_database == [False]
    assert guard.machine.is_idle


@pytest.mark.parametrize(("is_oneshot", "has_processes"), [(True, True), (False, False)])
def test_any_other_unit_is_asked_to_stop_at_once(guard, tmp_path, is_oneshot, has_processes):
    guard.has_processes = has_processes
    guard.start(is_oneshot=is_oneshot)
    guard.run_until(1.1)
    assert guard.stops_beside_database == [True]
    assert not list(tmp_path.glob(f"*{systemd.TOGGLE_SUFFIX}"))


def test_a_planned_stop_during_a_slow_start_goes_through_systemd(guard):
    guard.hanging = f"systemctl start {UNIT}"
    guard.start(is_oneshot=False)
    guard.machine.stop(guard.now, 4, "volume", "a switchover")
    guard.hanging = f"systemctl stop {UNIT}"
    guard.run_until(0.5)
    assert [what for what, _ in guard.steps[-2:]] == [
        f"systemctl start {UNIT}",
        f"systemctl stop {UNIT}",
    ]


@pytest.mark.parametrize("is_planned", [True, False])
@pytest.mark.parametrize("trouble", ["fails", "leaves processes"])
def test_only_a_planned_stop_reports_its_failure(guard, is_planned, trouble):
    guard.start(is_oneshot=False)
    if trouble == "fails":
        guard.failing = f"stop {UNIT}"
    else:
        guard.has_processes = True
    if is_planned:
        guard.machine.stop(guard.now, 4, "volume", "a switchover")
    guard.run_until(2.0)
    assert guard.machine.is_idle
    assert len(guard.stop_errors) == is_planned

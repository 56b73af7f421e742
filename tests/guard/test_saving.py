"""Which services may save after their tenure, and for how long. `guard_world` has the schedules."""

import pytest
from attrs import evolve

from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.effects import Census, Kill, Spawn, Terminate
from nefia.guard.ipc import Configure, Over, Saving
from nefia.guard.kinds.factory import saves_in, to_section
from nefia.guard.plan import Plan, Run
from nefia.guard.state_machine import TenureMachine
from nefia.guard.stop_budget import SAVING_SECONDS
from tests.guard.guard_driver import guard, shell
from tests.guard.orders import SECRET, order

DATA = ("/var/lib/db",)
COMMAND = CommandConfig(name="db", run=("db",), data=DATA)
UNIT = SystemdConfig(name="db", unit="db.service", data=DATA)
SAVER = Plan(main=("db",), saves_in=DATA)


@pytest.mark.parametrize(
    ("config", "may_save"),
    [
        (COMMAND, True),
        (UNIT, True),
        (evolve(COMMAND, data=None, accept_local_data=DATA), False),
        (evolve(COMMAND, shared_data=("/mnt/nas",)), False),
        (evolve(COMMAND, finishes_jobs=True), False),
        (evolve(UNIT, finishes_jobs=True), False),
        (evolve(COMMAND, schedule="daily"), False),
        (evolve(COMMAND, run=(), migrate=("migrate",)), False),
        (HookConfig(name="db", data=DATA), False),
        (ComposeConfig(name="db", file="/srv/compose.yaml", data=DATA), False),
    ],
)
def test_only_a_server_whose_data_is_here_may_save(config, may_save):
    assert bool(saves_in(config)) is may_save


def killed_at(plan: Plan, stop_timeout: float) -> float:
    """Return when a service that ignores its stop signal is killed. Its lease ends at 1 s."""
    machine = TenureMachine(0.0, lambda: SECRET)
    machine.connect(0.0)
    machine.begin(0.0, 1, term=1, lease_end=1.0, stop_budget=0.5)
    machine.start(0.0, 2, evolve(order("db", plan), stop_timeout=stop_timeout))
    runs = set()
    for spawn in (each for each in machine.take() if isinstance(each, Spawn)):
        runs.add(spawn.run)
        if spawn.is_main:
            machine.executed(0.0, spawn.number)
    while True:
        now = machine.deadline
        machine.tick(now)
        machine.seen(now, Census(running=frozenset(runs)))
        effects = machine.take()
        assert now == 1.0 or not any(isinstance(each, Terminate) for each in effects)
        if any(isinstance(each, Kill) for each in effects):
            return now


def test_it_has_its_stop_timeout_within_a_limit():
    assert killed_at(SAVER, stop_timeout=7) == 8
    assert killed_at(SAVER, stop_timeout=600) == 1 + SAVING_SECONDS


def test_what_comes_before_its_start_is_killed_with_the_tenure():
    preparing = evolve(SAVER, start=(Run(("before_start",)),), main_awaits_finish=True)
    assert killed_at(preparing, stop_timeout=7) == 1.25


def test_a_command_that_borrows_a_services_settings_is_killed_with_the_tenure(tmp_path):
    """So does that of `nefia service exec`."""
    service = shell("exec sleep 600", name="db", data=(str(tmp_path),))
    with guard(tmp_path) as running:
        running.send(Configure(running.next_seq(), [to_section(service)]))
        running.receive(Over)
        assert running.begin() == ""
        assert running.start(service) == ""
        assert running.start(evolve(service, name="db+exec1")) == ""
        running.end()
        assert running.receive(Saving).services == {"db": (str(tmp_path),)}

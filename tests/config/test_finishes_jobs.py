"""The key `finishes_jobs`, and the hint for a service that may lack it."""

from types import SimpleNamespace

import pytest
from attrs import evolve

from nefia.config.diff import differing
from nefia.config.kinds import advice
from nefia.config.schema.keys import values_of
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.ipc import Start
from nefia.guard.kinds.factory import plan_of
from nefia.services.interface import Interruptible
from nefia.services.kinds import kind_of

APP = CommandConfig(name="app", run=("app",))
COMMAND = CommandConfig(name="jobs", run=("celery", "worker"), stop_timeout=600)
UNIT = SystemdConfig(name="jobs", unit="celery.service", stop_timeout=600)


def notes(*services):
    return [*advice(SimpleNamespace(services=services))]


@pytest.mark.parametrize("service", [COMMAND, UNIT])
@pytest.mark.parametrize("is_declared", [False, True])
def test_only_a_declared_service_can_be_interrupted(service, is_declared):
    made = kind_of(evolve(service, finishes_jobs=is_declared)).guarded(None)
    assert isinstance(made, Interruptible) == is_declared


def test_only_the_main_process_of_a_declared_command_gets_sigterm():
    assert plan_of(evolve(COMMAND, finishes_jobs=True), Start(0, {}, {})).stops_its_children
    assert not plan_of(COMMAND, Start(0, {}, {})).stops_its_children


@pytest.mark.parametrize("service", [COMMAND, UNIT])
def test_a_long_stop_that_can_hold_up_another_service_names_the_key(service):
    [note] = notes(APP, service)
    assert "the stop of jobs can hold up its move for 10m" in note
    assert "finishes_jobs: true" in note


@pytest.mark.parametrize(
    "services",
    [
        [COMMAND],
        [APP, evolve(COMMAND, stop_timeout=30)],
        [APP, evolve(COMMAND, finishes_jobs=True)],
        [APP, evolve(COMMAND, run=("nefia", "queue", "work"))],
        [APP, evolve(COMMAND, run=("sh", "-c", "exec nefia queue work"), finishes_jobs=True)],
        [APP, HookConfig(name="volume", stop_timeout=600)],
    ],
)
def test_no_hint_where_the_key_would_not_help(services):
    assert notes(*services) == []


def test_the_key_is_drift_only_between_members_that_know_it():
    plain = dict(values_of(COMMAND, "services[0]."))
    declared = dict(values_of(evolve(COMMAND, finishes_jobs=True), "services[0]."))
    older = {key: value for key, value in plain.items() if not key.endswith("finishes_jobs")}
    assert differing(plain, declared) == ["services[0].finishes_jobs"]
    assert differing(plain, older) == []

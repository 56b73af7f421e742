"""A push that has not added what it was given never exits with 0."""

import json

import pytest

from tests.cli.fake_daemon import FakeDaemon, run
from tests.client.real_queue import queue_in

DAILY = ("--period=day", "--zone=UTC")


@pytest.mark.parametrize(
    ("period", "words", "difference"),
    [
        ((), ("--host=a", '"v1"'), None),
        ((), ("--host=a", '"v2"'), "payload"),
        ((), ("--host=b", '"v1"'), "host"),
        (DAILY, ("--host=b", '"v1"'), "host"),
        (DAILY, ("--host=a", '"v2"'), None),
        (("--period=1h",), ("--host=a", '"v2"'), None),
    ],
)
def test_a_key_stands_for_one_task(tmp_path, monkeypatch, period, words, difference):
    monkeypatch.setattr("time.time", lambda: 1000.0)  # The state's clock begins in 1970 too.
    with queue_in(tmp_path) as (_, machine):
        first = run("queue", "push", "--key=k", *period, "--host=a", '"v1"')
        assert first.exit_code == 0, first.stderr
        pushed = run("queue", "push", "--key=k", *period, *words)
    assert pushed.exit_code == (1 if difference else 0)
    assert (f"and another {difference}" in pushed.stderr) == bool(difference)
    assert len(machine.list_tasks()[0]) == 1


@pytest.mark.parametrize(
    "words",
    [
        ("--key=k", "--hosts=b,a", '"v2"'),
        ("--batch", json.dumps([{"payload": 1}, {"key": "k/a", "host": "a", "payload": "v2"}])),
    ],
)
def test_several_tasks_are_refused_together(tmp_path, words):
    with queue_in(tmp_path) as (_, machine):
        assert run("queue", "push", "--key=k", "--hosts=a", '"v1"').exit_code == 0
        pushed = run("queue", "push", *words)
    assert pushed.exit_code == 1
    assert 'has the key "k/a" and another payload' in pushed.stderr
    assert len(machine.list_tasks()[0]) == 1


def test_two_schedules_without_keys_are_told_apart(tmp_path, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 1000.0)
    with queue_in(tmp_path):
        assert run("queue", "push", *DAILY, "1").exit_code == 0
        assert "its own --key" in run("queue", "push", *DAILY, "true").stderr


@pytest.mark.parametrize(
    ("key", "later", "state"),
    [
        ((), '"backup"', "cancelled"),
        ((), '"poll"', "pending"),
        (("--key=k",), '"poll"', "cancelled"),
    ],
)
def test_only_newest_cancels_no_other_job(tmp_path, monkeypatch, key, later, state):
    with queue_in(tmp_path) as (_, machine):
        for now, payload in ((1200.0, '"backup"'), (1260.0, later)):
            monkeypatch.setattr("time.time", lambda now=now: now)
            pushed = run("queue", "push", *key, "--period=1m", "--only-newest", payload)
            assert pushed.exit_code == 0, pushed.stderr
    assert machine.get_task("1").state == state


@pytest.mark.parametrize("option", ["--host", "--hosts"])
def test_a_second_host_does_not_replace_the_first(tmp_path, option):
    with FakeDaemon(tmp_path) as daemon:
        pushed = run("queue", "push", option, "a", option, "b", '"id"')
    assert pushed.exit_code == 2
    assert "--hosts web-1,web-2" in pushed.stderr
    assert not daemon.requests

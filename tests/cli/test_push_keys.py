"""A push that has not added what it was given never exits with 0."""

import json

import pytest

from tests.cli.fake_daemon import TASK, FakeDaemon, run

STORED = TASK | {"key": "k", "host": "a", "payload": "v1"}
BATCH = [{"key": "k", "host": "a", "payload": each} for each in ("v1", "v2")]


@pytest.mark.parametrize(
    ("words", "difference"),
    [
        (("--key=k", "--host=a", '"v1"'), None),
        (("--key=k", "--host=a", '"v2"'), "payload"),
        (("--key=k", "--host=b", '"v1"'), "host"),
        (("--key=k", "--host=b", "--period=day", "--zone=UTC", '"v1"'), "host"),
        (("--key=k", "--host=a", "--period=day", "--zone=UTC", '"v2"'), None),
    ],
)
def test_a_key_stands_for_one_task(tmp_path, words, difference):
    with FakeDaemon(tmp_path, queue_push={"task": STORED, "changed": False}):
        pushed = run("queue", "push", *words)
    assert pushed.exit_code == (1 if difference else 0)
    assert (f"has the key k and another {difference}" in pushed.stderr) == bool(difference)


@pytest.mark.parametrize(
    ("words", "second", "exit_code"),
    [
        (("--key=k", "--hosts=a,b", '"v1"'), {"host": "b"}, 0),
        (("--key=k", "--hosts=a,b", '"v2"'), {"host": "b", "payload": "v2"}, 1),
        (("--batch", json.dumps(BATCH)), {"payload": "v2"}, 0),
        (("--batch", json.dumps(BATCH)), {}, 1),
    ],
)
def test_each_of_several_tasks_is_compared(tmp_path, words, second, exit_code):
    with FakeDaemon(tmp_path, queue_push={"tasks": [STORED, STORED | second], "changed": True}):
        pushed = run("queue", "push", *words)
    assert pushed.exit_code == exit_code
    assert ("The change was made" in pushed.stderr) == bool(exit_code)


@pytest.mark.parametrize("option", ["--host", "--hosts"])
def test_a_second_host_does_not_replace_the_first(tmp_path, option):
    with FakeDaemon(tmp_path) as daemon:
        pushed = run("queue", "push", option, "a", option, "b", '"id"')
    assert pushed.exit_code == 2
    assert "--hosts web-1,web-2" in pushed.stderr
    assert not daemon.requests

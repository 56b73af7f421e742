"""Two schedules in one queue share their key, unless they name one."""

import pytest

from tests.cli.fake_daemon import TASK, FakeDaemon, run


@pytest.mark.parametrize(
    ("stored", "options", "is_refused"),
    [
        ({"job": "files"}, (), False),
        ({"job": "db"}, (), True),
        ({"job": "db"}, ("--key", "backup"), False),
        (None, (), True),
    ],
)
def test_a_job_that_would_never_run_is_refused(tmp_path, stored, options, is_refused):
    with FakeDaemon(tmp_path, queue_push={"task": TASK | {"payload": stored}, "changed": False}):
        push = ("queue", "push", "--queue=backup", "--period=day", "--zone=UTC", *options)
        pushed = run(*push, '{"job": "files"}')
    assert bool(pushed.exit_code) == is_refused
    assert ("its own --key" in pushed.stderr) == is_refused

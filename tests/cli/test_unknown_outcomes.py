"""A command and the library claim the same after an attempt whose outcome is unknown."""

import pytest

import nefia
from nefia.base import errors
from tests.cli.fake_daemon import FakeDaemon, run


@pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (errors.Conflict("the key is taken"), "conflict"),
        (errors.NotFound("there is no such session"), "not_found"),
        # These are given without a look at the request id, so the task may be in the queue.
        (errors.Overloaded("too many requests"), "timeout"),
        (errors.Permission("not a member of admin_group"), "timeout"),
        (errors.UnknownAction("the leader is too old"), "timeout"),
    ],
)
def test_only_a_refusal_by_the_state_settles_an_earlier_attempt(tmp_path, refusal, code):
    answers = iter([errors.OutcomeUnknown("the leader is gone"), refusal] * 2)
    with FakeDaemon(tmp_path, queue_push=lambda _: next(answers)):
        command = run("queue", "push", "--wait", "1")
        with pytest.raises(errors.NefiaError) as raised:
            nefia.Client(tmp_path / "admin.sock").push(1)
    assert command.stderr.startswith(f"error: {code}:")
    assert raised.value.code == code

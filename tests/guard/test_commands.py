"""The error text for a command that has failed."""

import pytest

from nefia.guard.commands import MAX_LINE_CHARACTERS, describe_exit

CHATTER = "starting up\n" * 100
TRACEBACK = (
    'Traceback (most recent call last):\n  File "a.py"\n    raise KeyError(1)\nKeyError: 1\n'
)


@pytest.mark.parametrize(
    ("output", "quoted"),
    [
        (CHATTER + "the disk is full\n\n", "the disk is full"),
        (CHATTER + TRACEBACK, "KeyError: 1"),
        ("[emerg] line 3\nthe test failed\n", "[emerg] line 3; the test failed"),
        ("cannot bind\n" * 5 + CHATTER + "bye", "cannot bind; bye"),
        ("x" * 1000, "x" * MAX_LINE_CHARACTERS),
    ],
    ids=["last line", "traceback", "summary", "repeated", "long"],
)
def test_the_cause_is_quoted(output, quoted) -> None:
    assert describe_exit(1, output.encode()) == f"exit code 1: {quoted}"


def test_a_signal_is_named() -> None:
    assert describe_exit(-9, b" \n") == "killed by SIGKILL"

"""The error text for a command that has failed."""

from nefia.guard.commands import describe_exit


def test_the_cause_is_quoted_and_not_the_first_lines() -> None:
    output = b"starting up\n" * 100 + b"the disk is full\n\n"
    assert describe_exit(1, output) == "exit code 1: the disk is full"


def test_a_signal_is_named() -> None:
    assert describe_exit(-9, b" \n") == "killed by SIGKILL"

"""Lets a process wait at a named pipe as a shell, which takes a hundredth of Python's memory."""

from collections.abc import Sequence

BELL_NAME = "bell"
"""The pipe lies beside the socket of its service."""


def after_ring(bell: str, command: Sequence[str]) -> tuple[str, ...]:
    """Return the command line that becomes `command` once somebody opens `bell` for writing.

    The process keeps its PID, so its signals need no passing on. It fails if there is no bell.
    """
    return "/bin/sh", "-c", ': <"$0" && exec "$@"', bell, *command

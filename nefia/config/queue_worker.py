"""Recognizes a service that runs `nefia queue work`, which nefia treats as a part of itself."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from os.path import basename


def is_queue_worker(argv: Sequence[str]) -> bool:
    """Return whether this is the command itself. A wrapper may not pass SIGTERM on."""
    if ("queue", "work") not in pairwise(argv):
        return False
    return basename(argv[0]) == "nefia" or tuple(argv[1:3]) == ("-m", "nefia")


def wraps_queue_worker(argv: Sequence[str]) -> bool:
    """Return whether this runs the worker through another program, such as `env` or `sh -c`."""
    return "nefia queue work" in " ".join(argv) and not is_queue_worker(argv)

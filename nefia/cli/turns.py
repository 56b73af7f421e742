"""Lets commands that write the same files take turns, as parallel runs of a playbook need."""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from nefia.base.errors import Conflict

WAIT_SECONDS = 120.0
POLL_SECONDS = 0.05


@contextmanager
def turn_in(directory: Path) -> Iterator[None]:
    """Hold a lock on `directory` itself, which leaves no file behind. Raises Conflict.

    If it cannot be locked at all, the command goes on, and reports what it cannot write.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            while not _locks(descriptor):
                if time.monotonic() > deadline:
                    hint = "wait until that process has ended, and run the command again"
                    raise Conflict(f"another process keeps {directory} locked", hint=hint)
                time.sleep(POLL_SECONDS)
        yield


def _locks(descriptor: int) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False

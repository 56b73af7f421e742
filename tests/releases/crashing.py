"""Stops a migration at one of its steps.

`python -m tests.releases.crashing STEP ARGUMENT...` is `nefia ARGUMENT...` with a SIGKILL there.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import ExitStack, contextmanager
from itertools import count
from unittest.mock import patch

from nefia.storage import file_store

CHANGING_CALLS = ("mkdir", "rename", "replace", "unlink", "rmdir", "fsync", "fdatasync", "pwrite")


@contextmanager
def crash_at(step, crash):
    """Call `crash` in place of the `step`th call that changes the disk, and of all later ones."""
    calls = count()

    def counted(function):
        return lambda *args, **kwargs: crash() if next(calls) >= step else function(*args, **kwargs)

    with ExitStack() as stack:
        for name in CHANGING_CALLS:
            stack.enter_context(patch.object(os, name, counted(getattr(os, name))))
        yield


if __name__ == "__main__":
    from nefia.cli import main

    killing = crash_at(int(sys.argv.pop(1)), lambda: os.kill(os.getpid(), signal.SIGKILL))
    file_store.migrate_if_needed = killing(file_store.migrate_if_needed)
    main()

"""Stops a migration at one of its steps."""

import os
from contextlib import ExitStack, contextmanager
from itertools import count
from unittest.mock import patch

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

"""Tells the reader early that the daemon does not answer, while the command keeps waiting."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from nefia.base.container import is_container
from nefia.base.errors import OutcomeUnknown
from nefia.cli.output import note
from nefia.client.admin_client import FROZEN_HINT

SILENT_SECONDS = 3.0


@contextmanager
def telling_of_silence() -> Iterator[None]:
    """Put this around a request that a working daemon answers at once, with or without a leader."""
    timer = threading.Timer(SILENT_SECONDS, _tell)
    timer.daemon = True
    timer.start()
    try:
        yield
    except OutcomeUnknown as error:
        if error.hint == FROZEN_HINT:  # Otherwise the other node would send the reader back here.
            error.hint = f"{error.hint}. {_last_resort()}"
        raise
    finally:
        timer.cancel()


def _tell() -> None:
    note(
        f"The daemon has not answered for {SILENT_SECONDS:g} s. It may be frozen, or short of CPU "
        "or memory.\n"
        "Meanwhile, run nefia status on another node, which says whether clients are served. "
        f"{_last_resort()}. Still waiting..."
    )


def _last_resort() -> str:
    restart = "restart this container" if is_container() else "run systemctl restart nefia here"
    return f"If it calls this node unreachable, {restart}"

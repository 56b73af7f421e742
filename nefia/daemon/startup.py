"""What `nefia daemon` does before it reads nefia.yaml. It runs before the slow imports."""

import os
import signal
from pathlib import Path

IMPORT_STAGES = (
    "trio",
    "nefia.node.node",
    "nefia.services.factory",
    "nefia.daemon.main",
)
"""They divide the daemon's imports into parts of a few megabytes, for `import_in_stages`."""

_deferred: list[int] = []


def defer_reloads() -> None:
    """Note a SIGHUP instead of dying from it, until the event loop handles signals.

    Ignoring the signal would lose a change that was made just after the file was read.
    """
    signal.signal(signal.SIGHUP, lambda number, frame: _deferred.append(number))


def take_deferred_reload() -> bool:
    """Return whether a SIGHUP has been deferred since the last call."""
    has_arrived = bool(_deferred)
    _deferred.clear()
    return has_arrived


def finish_push(config_path: Path) -> None:
    """Complete an installation of pushed files that a crash has interrupted. Raises Permission."""
    from nefia.config.push import DIRECTORY

    if os.path.exists(config_path.with_name(DIRECTORY)):
        from nefia.config.push.store import PushStore

        PushStore(config_path).finish()

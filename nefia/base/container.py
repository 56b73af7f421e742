"""What nefia's processes know about running in its container image, where there is no systemd."""

from __future__ import annotations

import os
from pathlib import Path

SUPERVISOR_SOCKET = Path("/run/nefia-supervisor.sock")
"""The supervisor receives datagrams there: those of sd_notify(3), and `START`."""
START = b"START=1"
"""Asks the supervisor to start the daemon, unless it runs."""


def is_container() -> bool:
    """The image sets the variable. Another container may have a systemd, and does not count."""
    return os.environ.get("NEFIA_CONTAINER") == "1"

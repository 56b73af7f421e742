"""Records each gateway in a file, so that the next daemon can remove what a killed one has left."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

RECORDS = Path("/run/nefia-gateways")


def record_of(interface: str) -> Path:
    """Several network namespaces may share /run."""
    return RECORDS / f"{os.stat('/proc/self/ns/net').st_ino}-{interface}"


def write_record(interface: str) -> None:
    with suppress(OSError):
        RECORDS.mkdir(mode=0o700, exist_ok=True)
        record_of(interface).touch()


def recorded_interfaces() -> list[str]:
    with suppress(OSError):
        prefix = record_of("").name
        return [
            name.removeprefix(prefix) for name in os.listdir(RECORDS) if name.startswith(prefix)
        ]
    return []

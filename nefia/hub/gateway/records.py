"""The files by which the next daemon knows what gateways have left. A reboot ends them."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

RECORDS = Path("/run/nefia-gateways")
FORWARDING_RECORDS = Path("/run/nefia-forwarding")


def record_of(interface: str) -> Path:
    return RECORDS / _in_this_network(interface)


def forwarding_record(version: int) -> Path:
    """It exists if nefia has turned forwarding on, and names the links for `isolation`."""
    return FORWARDING_RECORDS / _in_this_network(f"ipv{version}")


def has_turned_forwarding_on() -> bool:
    return any(os.path.exists(forwarding_record(version)) for version in (4, 6))


def _in_this_network(name: str) -> str:
    """Several network namespaces may share /run."""
    return f"{os.stat('/proc/self/ns/net').st_ino}-{name}"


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

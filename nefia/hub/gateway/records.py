"""The files by which the next daemon knows what gateways have left. A reboot ends them."""

import os
from contextlib import suppress
from pathlib import Path

RECORDS = Path("/run/nefia-gateways")
FORWARDING_RECORDS = Path("/run/nefia-forwarding")


def record_of(interface: str) -> Path:
    return RECORDS / _in_this_network(interface)


def forwarding_record(version: int) -> Path:
    """It exists if nefia has turned forwarding on."""
    return FORWARDING_RECORDS / _in_this_network(f"ipv{version}")


def routing_record() -> Path:
    """It names the links that forwarded IPv4 before that."""
    return FORWARDING_RECORDS / _in_this_network("routing")


def tunnel_record(interface: str) -> Path:
    """It names the networks that may open connections to the tunnel's devices."""
    return FORWARDING_RECORDS / _in_this_network(f"tunnel-{interface}")


def forwarded_tunnels() -> list[str]:
    return _interfaces_in(FORWARDING_RECORDS, tunnel_record("").name)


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
        return _interfaces_in(RECORDS, record_of("").name)
    return []


def _interfaces_in(directory: Path, prefix: str) -> list[str]:
    with suppress(OSError):
        names = os.listdir(directory)
        return [name.removeprefix(prefix) for name in names if name.startswith(prefix)]
    return []

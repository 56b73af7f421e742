"""A record of what each address service has added, so that it can be removed after a crash.

nefia.yaml may have changed by then, and routes and nftables tables do not expire. The records are
in /run, which is memory and is lost together with what they describe. A guard locks its record, so
that the kernel tells which records are abandoned, also among several nodes on one machine.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec

from nefia.config.schema.services import AddressConfig, RouteConfig
from nefia.linux.syscalls import is_locked

DIRECTORY = Path("/run/nefia-addresses")


class _Content(msgspec.Struct):
    """The format of a record. Another format needs another `_prefix`."""

    addresses: tuple[str, ...]
    interface: str | None
    routes: tuple[RouteConfig, ...]
    lease_key: str


class Record:
    """The record of one service. `key` is unique within the network namespace."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._fd: int | None = None

    def write(self, config: AddressConfig, lease_key: str) -> None:
        """Write and lock the record. `lease_key` names the nftables tables. Raises OSError."""
        self.delete()
        DIRECTORY.mkdir(mode=0o700, exist_ok=True)
        # The file gets its name only when it is locked and complete.
        draft = DIRECTORY / f"new-{self._path.name}"
        self._fd = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        added = _Content(config.all_addresses, config.interface, config.routes, lease_key)
        os.write(self._fd, msgspec.json.encode(added))
        draft.replace(self._path)

    def delete(self) -> None:
        """Raises OSError."""
        if self._fd is not None:
            fd, self._fd = self._fd, None
            try:
                self._path.unlink(missing_ok=True)
            finally:
                os.close(fd)

    @cached_property
    def _path(self) -> Path:
        return DIRECTORY / (_prefix() + self._key)


def abandoned() -> Iterator[tuple[AddressConfig, str]]:
    """Yield the records of dead guards. Each is deleted when the caller asks for the next."""
    with suppress(OSError):  # Without the directory, or the right to read it, there are none.
        for path in list(DIRECTORY.glob(f"{_prefix()}*")):
            with suppress(BlockingIOError, FileNotFoundError), path.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                with suppress(msgspec.DecodeError):
                    added = msgspec.structs.asdict(msgspec.json.decode(file.read(), type=_Content))
                    lease_key = added.pop("lease_key")
                    yield AddressConfig(name=path.name, **added), lease_key
                # A new guard may have put its own record there meanwhile.
                if os.path.samestat(path.stat(), os.fstat(file.fileno())):
                    path.unlink()


def in_use() -> set[str]:
    """Return the IPs and lease keys of living guards, which may be other nodes' on this machine."""
    found: set[str] = set()
    with suppress(OSError):
        for path in DIRECTORY.glob(f"{_prefix()}*"):
            with suppress(FileNotFoundError, msgspec.DecodeError):
                if is_locked(path):
                    content = msgspec.json.decode(path.read_bytes(), type=_Content)
                    found.update(AddressConfig(name="", addresses=content.addresses).ips)
                    found.add(content.lease_key)
    return found


def _prefix() -> str:
    """Return the format's version and the network namespace, since several may share one /run."""
    return f"v1-{os.stat('/proc/self/ns/net').st_ino}-"

"""Keeps the IP addresses of the members' host names fresh, and in a file for the next start.

With that file, the members find each other even if the name server is down when they start.
"""

import json
from collections.abc import Callable, Iterable
from pathlib import Path

import structlog
import trio

from nefia.api.remarks.daemon import NameLookupFails
from nefia.base.errors import Permission
from nefia.base.text import ip_of
from nefia.base.threads import in_thread
from nefia.net.resolver import Resolver, hosts_of
from nefia.tls.keystore import write_file

FILE_NAME = "addresses.json"
"""The name is the format's version. Another format needs another, such as `addresses.2.json`."""
FILE_MODE = 0o600
MAX_FILE_BYTES = 1 << 20
REFRESH_SECONDS = 10.0
"""How often the names are looked up, so that status shows a failure before it matters."""

_log = structlog.get_logger("nefia.daemon")


class KnownAddresses:
    """`in_use` returns each `host:port` that the node depends on at present."""

    def __init__(
        self, state_dir: Path, resolver: Resolver, in_use: Callable[[], Iterable[str]]
    ) -> None:
        self._path = state_dir / FILE_NAME
        self._resolver = resolver
        self._in_use = in_use

    def notices(self) -> list[NameLookupFails]:
        """Name the lookups that have stopped working. The node works with their last answers.

        A lookup that has never worked is left out, because `peers` may have that member's IP
        address. If the lookup is needed, the link to the member reports the failure.
        """
        return [
            NameLookupFails(host, problem)
            for host in hosts_of(self._in_use())
            if self._resolver.known(host) and (problem := self._resolver.problem(host))
        ]

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the file, report the start, and keep the file up to date until cancelled."""
        self._resolver.remember(read_addresses(self._path.parent))
        saved = self._resolver.remembered()
        self._resolver.refresh(saved)  # All at once, so that a silent name server costs one wait.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._save_changes, saved)
            task_status.started()
            while True:
                self._resolver.refresh(hosts_of(self._in_use()))
                await trio.sleep(REFRESH_SECONDS)

    async def _save_changes(self, saved: dict[str, list[str]]) -> None:
        reported = ""
        while True:
            changed = trio.Event()
            self._resolver.on_change = changed.set
            if (known := self._resolver.remembered()) != saved:
                try:
                    await in_thread(write_file, self._path, json.dumps(known).encode(), FILE_MODE)
                except Permission as error:
                    if error.message != reported:
                        _log.warning("addresses_not_kept", reason=error.message)
                    reported = error.message
                    await trio.sleep(REFRESH_SECONDS)
                    continue
                saved = known
                reported = ""
            await changed.wait()


def read_addresses(state_dir: Path) -> dict[str, list[str]]:
    """Return the IP addresses by name. A missing or invalid file counts as empty."""
    path = state_dir / FILE_NAME
    try:
        with path.open("rb") as file:
            known = json.loads(file.read(MAX_FILE_BYTES))
        if not (
            isinstance(known, dict) and all(map(_is_entry, known, known.values(), strict=True))
        ):
            raise ValueError("it does not map host names to lists of IP addresses")
    except (OSError, ValueError, RecursionError) as error:
        if not isinstance(error, FileNotFoundError):
            _log.warning("addresses_forgotten", path=str(path), reason=str(error))
        return {}
    return known


def _is_entry(host: str, ips: object) -> bool:
    """Return whether `host` is a valid host name, and `ips` a list of IP addresses."""
    return (
        hosts_of([f"{host}:1"]) == [host]
        and isinstance(ips, list)
        and all(isinstance(ip, str) and ip_of(ip) for ip in ips)
    )

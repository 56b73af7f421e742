"""The pages of the portal and `nefia tunnel log show`, with 600 and 6,000 devices and a full log.

    python -m benchmarks.portal_pages [SMALL LARGE]

It needs root. Each size has a real daemon with its tunnel and its portal process, and the two are
asked in turn. Each device has a person, and the state limit grows with the devices.

Weeks of connections cannot be waited for. So each hub first runs as a daemon that invents its
sightings, and is then restarted as an ordinary daemon on the same data.
"""

from __future__ import annotations

import math
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import patch

import nefia.cli
from benchmarks.measure import machine
from benchmarks.portal import add_peers, form, sign_in
from nefia.api.hub.assignments import MAX_ASSIGNMENTS
from nefia.api.values import DEFAULT_PAGE_RECORDS
from nefia.base.text import format_second
from nefia.hub.link.endpoints import SIGHTINGS_PER_COMMAND, EndpointRecorder
from nefia.hub.service import LAST_ENDPOINT_SECONDS
from nefia.state.records import Identity, PeerSighting
from tests.lab.machines.namespace import NamespaceMachine, namespaces
from tests.lab.site import Site
from tests.waiting import at_leisure

SIZES = (600, 6000)
LIMIT_KIB_PER_DEVICE = 360
"""That makes about the default limit of a machine with 1 GB for 600 devices."""
DAYS = 18
"""Each device connects once on each of them, which is more than the log has room for."""
DAY_SECONDS = 24 * 3600
FIRST_DAY = 1_772_323_200
"""2026-03-01."""
PUBLIC_ADDRESS = "203.0.113.200"
"""The hub has no route to it. On its own network, wireguard-go would wait for ARP at its start."""
FILL_SECONDS = 900
REPEATS = 15
PERSON = Identity.local("person-17").id
PAGES = (
    "/",
    "/?search=peer-17",
    "/device?name=peer-17",
    "/people",
    f"/person?id={PERSON}",
    "/invitations",
    "/invitations/new",
    "/access",
    "/machines",
    "/history",
    "/sign-ins",
    "/connections",
    "/connections?device=peer-17",
    f"/connections?person={PERSON}",
    "/connections?from=2026-03-10&to=2026-03-10",
    "/connections?from=2026-03-19",
    "/connections?search=10.77.1.18",
    f"/connections?search={PUBLIC_ADDRESS}",
    "/connections?search=person",
    "/connections?search=nobody",
)
LOG_FILTERS = (
    ("peer-17",),
    ("--person", "person-17"),
    ("--search", "10.77.1.18"),
    ("--search", "10.77.1.18", "--at", "2026-03-10"),
    ("--search", "nobody"),
)


def run_inventing_daemon() -> None:
    """Run `nefia`, but record weeks of handshakes in place of those that the link has."""
    days = list(range(DAYS))

    async def update(recorder: EndpointRecorder, _peers: object, keys: set[str], _: float) -> None:
        store, endpoint = recorder._memory, f"{PUBLIC_ADDRESS}:1"
        while days:
            morning = FIRST_DAY + days[0] * DAY_SECONDS
            seen = [PeerSighting("wg0", key, endpoint, morning + n) for n, key in enumerate(keys)]
            for first in range(0, len(seen), SIGHTINGS_PER_COMMAND):
                await store.record(seen[first : first + SIGHTINGS_PER_COMMAND])
            del days[0]

    with patch.object(EndpointRecorder, "update", update):
        nefia.cli.main()


def add_people(hub: NamespaceMachine, devices: int) -> None:
    pairs = [{"device": f"peer-{n}", "person": f"person-{n}"} for n in range(devices)]
    for first in range(0, devices, MAX_ASSIGNMENTS):
        part = pairs[first : first + MAX_ASSIGNMENTS]
        hub.call("person_assign_many", timeout=FILL_SECONDS, assignments=part)


def fill_log(hub: NamespaceMachine, devices: int) -> None:
    hub.call("tunnel_log_keep", retention="720h")
    hub.stop()
    hub.configure(state_limit=f"{devices * LIMIT_KIB_PER_DEVICE}KiB")
    code = "from benchmarks.portal_pages import run_inventing_daemon as run; run()"
    inventing = [sys.executable, "-c", code, *hub.program()[3:]]
    with patch.object(hub, "program", return_value=inventing):
        hub.start()
    last = format_second(FIRST_DAY + (DAYS - 1) * DAY_SECONDS + devices - 1)

    def has_last_entry() -> bool:
        assert hub.process.poll() is None, hub.log_text
        page = hub.ask("tunnel_log", limit=1) or {"entries": []}
        return [each["first_seen"] for each in page["entries"]] == [last]

    at_leisure(has_last_entry, "the log is filled", FILL_SECONDS, pause=1)
    hub.stop()
    hub.start()
    at_leisure(hub.runs_services, "the services run", FILL_SECONDS, pause=1)
    assert hub.call("tunnel_log", limit=1)["log"]["is_full"]


class FilledHub:
    """One hub with its devices, and an administrator on its machine."""

    def __init__(self, devices: int, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        site = stack.enter_context(Site(directory, namespaces(raft={}), count=1))
        self._hub = hub = form(site)
        add_peers(hub, range(devices))
        add_people(hub, devices)
        fill_log(hub, devices)
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        self._browser = self._thread.submit(sign_in, hub).result()

    def open(self, path: str) -> None:
        assert self._thread.submit(self._browser.get, path).result().status_code == 200

    def show_log(self, filters: Sequence[str]) -> int:
        """Return the number of entries that the command has listed."""
        done = self._hub.cli("tunnel", "log", "show", *filters, timeout=FILL_SECONDS)
        assert done.returncode == 0, done.stderr
        return len(done.stdout.splitlines()[1:])


def print_row(name: str, small_ms: float, large_ms: float) -> None:
    print(f"| {name} | {small_ms:.1f} | {large_ms:.1f} | {large_ms / small_ms:.1f} |", flush=True)


def compare(name: str, requests: list[Callable[[], object]]) -> None:
    times: list[list[float]] = [[] for _ in requests]
    for _ in range(REPEATS):
        for request, taken in zip(requests, times, strict=True):
            began = time.perf_counter()
            request()
            taken.append(1000 * (time.perf_counter() - began))
    print_row(f"`{name}`", *map(statistics.median, times))


def compare_whole_listings(hubs: list[FilledHub]) -> None:
    """Without a filter the command fetches every page, so it runs only once."""
    counts, total_ms, page_ms = [], [], []
    for hub in hubs:
        began = time.perf_counter()
        counts.append(hub.show_log(()))
        total_ms.append(1000 * (time.perf_counter() - began))
        page_ms.append(total_ms[-1] / math.ceil(counts[-1] / DEFAULT_PAGE_RECORDS))
    print_row(f"`tunnel log show`, all {counts[0]} and {counts[1]} entries", *total_ms)
    print_row(f"the same, for each page of {DEFAULT_PAGE_RECORDS} entries", *page_ms)


def main() -> None:
    small, large = map(int, sys.argv[1:] or SIZES)
    print(f"{machine()}\n", flush=True)
    with ExitStack() as stack:
        hubs = [FilledHub(small, stack), FilledHub(large, stack)]
        time.sleep(LAST_ENDPOINT_SECONDS)  # Until then, a new hub calls all of its devices.
        print(f"| page | ms with {small} | ms with {large} | ratio |\n|---|---|---|---|")
        for path in PAGES:
            compare(path, [partial(hub.open, path) for hub in hubs])
        for filters in LOG_FILTERS:
            name = " ".join(("tunnel log show", *filters))
            compare(name, [partial(hub.show_log, filters) for hub in hubs])
        compare_whole_listings(hubs)


if __name__ == "__main__":
    main()

"""Each page of the portal and of the connection log, with 600 and 6,000 devices and a full log.

    python -m benchmarks.portal_pages

The real portal and a real node run in this process, without sockets or a WireGuard link. Only so
can weeks of connections be logged in a minute. Each device has a person, and the larger hub has ten
times the state limit. The two are asked in turn.
"""

from __future__ import annotations

import logging
import statistics
import time
from collections.abc import Awaitable, Callable
from functools import partial
from unittest.mock import patch

import structlog
import trio

from benchmarks.measure import machine
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.hubs import Hubs
from nefia.portal.middleware import RateLimit
from nefia.state import commands
from nefia.state.records import Identity, PeerSighting
from tests.hub.actions.office import HUB_KEY, Office
from tests.portal.web import Web
from tests.state.test_state_tunnels import key

SIZES = (600, 6000)
LIMIT_BYTES_PER_DEVICE = 360 << 10
"""That makes about the default limit of a machine with 1 GB for 600 devices."""
ENTRIES_PER_DEVICE = 18
BATCH = 250
REPEATS = 15
DAY_SECONDS = 24 * 3600
FIRST_DAY = 1_772_323_200
"""2026-03-01."""
ANNA = Identity.local("person-77")
PAGES = (
    "/",
    "/?search=device-77",
    "/device?name=device-77",
    "/people",
    f"/person?id={ANNA.id}",
    "/invitations",
    "/invitations/new",
    "/access",
    "/machines",
    "/history",
    "/sign-ins",
    "/connections",
    "/connections?device=device-77",
    f"/connections?person={ANNA.id}",
    "/connections?from=2026-03-10&to=2026-03-10",
    "/connections?search=10.77.0.79",
)


async def populate(office: Office, devices: int) -> None:
    file = f"[Interface]\nPrivateKey = {HUB_KEY}\nAddress = 10.77.0.1/16\n"
    office.files = {"wg0": parse_tunnel_file(file)}
    await office.cluster.form("n1")
    change = office.cluster.up["n1"].node.replica.change
    await change(commands.SetStateLimit(devices * LIMIT_BYTES_PER_DEVICE))
    await change(commands.SetLogRetention(30 * DAY_SECONDS * 1000))

    async def add(number: int) -> None:
        name, person = f"device-{number}", Identity.local(f"person-{number}")
        address = f"10.77.{number // 250}.{2 + number % 250}/32"
        await change(commands.AddTunnelPeerV4("wg0", name, key(name), (address,)))
        await change(commands.ChangePerson(person, person.subject))
        await change(commands.AssignDevice("wg0", key(name), person))

    batches = [range(first, min(first + BATCH, devices)) for first in range(0, devices, BATCH)]
    for batch in batches:
        async with trio.open_nursery() as nursery:
            for number in batch:
                nursery.start_soon(add, number)
    for day in range(ENTRIES_PER_DEVICE):
        at = FIRST_DAY + day * DAY_SECONDS
        for batch in batches:
            seen = (PeerSighting("wg0", key(f"device-{n}"), "203.0.113.9:1", at + n) for n in batch)
            await change(commands.RecordSightings(tuple(seen)))
    assert (await office.tunnel("log", limit=1))["log"]["is_full"]


async def compare(name: str, requests: list[Callable[[], Awaitable[object]]]) -> None:
    times: list[list[float]] = [[] for _ in requests]
    for _ in range(REPEATS):
        for request, taken in zip(requests, times, strict=True):
            began = time.perf_counter()
            assert getattr(await request(), "status", 200) == 200
            taken.append(1000 * (time.perf_counter() - began))
    small, large = map(statistics.median, times)
    print(f"| `{name}` | {small:.1f} | {large:.1f} | {large / small:.1f} |", flush=True)


async def measure() -> None:
    async with trio.open_nursery() as nursery:
        offices = [Office(nursery) for _ in SIZES]

        def tunnels(hubs: Hubs) -> object:
            office = next(it for it in offices if it.cluster.up["n1"].node is hubs.node)
            return office.tunnels_of(hubs.node)

        with patch.object(Hubs, "tunnels", tunnels), patch.object(RateLimit, "allows"):
            for office, size in zip(offices, SIZES, strict=True):
                await populate(office, size)
            admins = [await Web(office).admin() for office in offices]
            print(f"| page | ms with {SIZES[0]} | ms with {SIZES[1]} | ratio |\n|---|---|---|---|")
            for path in PAGES:
                await compare(path, [partial(admin.open, path) for admin in admins])
            await compare("tunnel log show", [partial(it.tunnel, "log") for it in offices])
        nursery.cancel_scope.cancel()


def main() -> None:
    print(f"{machine()}\n", flush=True)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    trio.run(measure)


if __name__ == "__main__":
    main()

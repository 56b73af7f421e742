"""Fills a hub's connection log.

Weeks of connections cannot be waited for. So the hub runs as a daemon that invents its sightings,
and is then restarted as an ordinary daemon on the same data.
"""

import sys
from unittest.mock import patch

import nefia.cli
from benchmarks.cases.hub import PATIENCE_SECONDS
from nefia.base.text import format_second
from nefia.hub.link.endpoints import SIGHTINGS_PER_COMMAND, EndpointRecorder
from nefia.state.records import PeerSighting
from tests.lab.machines.namespace import NamespaceMachine
from tests.waiting import at_leisure

DAYS = 18
"""Each device connects once on each of them, which about fills the log."""
DAY_SECONDS = 24 * 3600
FIRST_DAY = 1_772_323_200
"""2026-03-01."""
PUBLIC_ADDRESS = "203.0.113.200"
"""The hub has no route to it. On its own network, wireguard-go would wait for ARP at its start."""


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


def fill(hub: NamespaceMachine, devices: int) -> None:
    hub.call("tunnel_log_keep", retention="720h")
    hub.stop()
    code = f"from {__name__} import run_inventing_daemon as run; run()"
    inventing = [sys.executable, "-c", code, *hub.program()[3:]]
    with patch.object(hub, "program", return_value=inventing):
        hub.start()
    last = format_second(FIRST_DAY + (DAYS - 1) * DAY_SECONDS + devices - 1)

    def has_last_entry() -> bool:
        assert hub.process.poll() is None, hub.log_text
        page = hub.ask("tunnel_log", limit=1) or {"entries": []}
        return any(each["first_seen"] >= last for each in page["entries"])

    at_leisure(has_last_entry, "the log is filled", PATIENCE_SECONDS, pause=1)
    hub.stop()
    hub.start()
    at_leisure(hub.runs_services, "the services run", PATIENCE_SECONDS, pause=1)

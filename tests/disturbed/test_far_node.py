"""Real daemons, one of which is near or beyond the longest round trip that keeps up a lease."""

import re
import time
from contextlib import contextmanager

import pytest

from tests.disturbed.hubs import NefiaHubs
from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.waiting import until

# Busy neighbours add their delay to round trips that are meant to lie just at the limit.
pytestmark = [pytest.mark.release, pytest.mark.netns, pytest.mark.alone]

BOUND_SECONDS = 15
STEADY_SECONDS = 5
LIMIT_MS = 400
ELECTED = re.compile(r"event=role_changed .*new=leader", re.IGNORECASE)


def wait_for_steady_services(hubs: NefiaHubs):
    """Return the node whose services have run for a while, and when they were first seen to."""
    began = time.monotonic()
    while time.monotonic() < began + BOUND_SECONDS:
        for daemon in hubs.site.machines:
            services = (daemon.ask("status") or {}).get("services", ())
            if services and all(each["state"] == "running" for each in services):
                seen = time.monotonic()
                time.sleep(STEADY_SECONDS)
                services = daemon.status()["services"]
                if all(
                    each["state"] == "running" and each["since_ms"] >= STEADY_SECONDS * 1000
                    for each in services
                ):
                    return daemon, seen - began
        time.sleep(0.1)
    pytest.fail(f"no node runs the services {BOUND_SECONDS} s after the leader's return")


@contextmanager
def far_node_elected(hubs: NefiaHubs, round_trip_ms):
    """The leader stops, and a node that has just become far is elected.

    nefia would prefer the near node. So the leader's last entries do not reach that node, and only
    the far one can win, however long anything takes.
    """
    old, far, near = hubs.site.machines
    hubs.site.cluster.lead_with(old)
    hubs.wait_ready()
    old.host.run("ip", "route", "add", "blackhole", near.ip)
    until(lambda: old.ask("queue_push", payload=None, forward=True), "an entry commits")
    before = len(far.log_text)
    with hubs.links.far_away(far, round_trip_ms / 1000):
        old.stop()
        until(lambda: ELECTED.search(far.log_text[before:]), "the far node is elected")
        old.host.run("ip", "route", "del", "blackhole", near.ip)
        yield


@needs_hosts
@pytest.mark.parametrize("round_trip_ms", [380, 420, 460])
def test_the_services_run_again_after_the_leaders_restart(workdir, round_trip_ms):
    with NefiaHubs(workdir) as hubs:
        hubs.site.add_client(VIRTUAL_IP)
        old, far, _ = hubs.site.machines
        with far_node_elected(hubs, round_trip_ms):
            old.start()
            old.wait_ready()
            owner, seconds = wait_for_steady_services(hubs)
        print(f"{round_trip_ms} ms: services after {seconds:.1f} s")
        assert owner is not far or round_trip_ms < LIMIT_MS
        hubs.settle()
        assert not hubs.observe().has_two_owners

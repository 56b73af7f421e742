"""Real daemons, one of which is near or beyond the longest round trip that keeps up a lease."""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest

from tests.disturbed.hubs import NefiaHubs
from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.netns]

BOUND_SECONDS = 15
STEADY_SECONDS = 5
LIMIT_MS = 400
ATTEMPTS = 3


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


def stop_and_see_who_leads(old, others):
    before = {each: len(each.log_text) for each in others}
    old.stop()

    def successor():
        winners = (it for it in others if "leadership_begins" in it.log_text[before[it] :])
        return next(winners, None)

    return until(successor, "another node leads")


@contextmanager
def far_node_elected(hubs: NefiaHubs, round_trip_ms):
    """The leader stops, and hands over to a node that has just become far.

    That takes most of the time that a handover may take. If one more entry has to reach the far
    node first, the near one is elected instead, and another attempt is needed.
    """
    old, far, near = hubs.site.machines
    for _ in range(ATTEMPTS):
        hubs.site.cluster.lead_with(old)
        hubs.wait_ready()
        with hubs.links.far_away(far, round_trip_ms / 1000):
            if stop_and_see_who_leads(old, (far, near)) is far:
                yield
                return
        old.start()
        old.wait_ready()
    pytest.fail(f"the far node was not elected in {ATTEMPTS} attempts")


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

"""Each of the observer's checks can fail, and none fails while nefia keeps its promise."""

import os
import signal
import sys
import time

import pytest

from tests.lab import faults
from tests.lab.clients import Span
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.network import DUAL_STACK, VIRTUAL_IP, VIRTUAL_IPV6
from tests.lab.observer import (
    FAR_SECONDS,
    LASTING_SECONDS,
    Check,
    seconds_seen_of,
    untimed_switchovers,
)
from tests.lab.services import command, virtual_ip, web_server
from tests.lab.site import Site
from tests.releases.installed import install
from tests.waiting import until

pytestmark = [pytest.mark.netns, needs_hosts]

OUTAGE_SECONDS = LASTING_SECONDS + 4
NO_PINGS = "net.ipv4.icmp_echo_ignore_all"


@pytest.mark.parametrize(
    "address", [pytest.param(f"{VIRTUAL_IP}/24", marks=pytest.mark.smoke), f"{VIRTUAL_IPV6}/64"]
)
def test_it_sees_a_second_owner(workdir, address):
    with Site(workdir, count=1, network=DUAL_STACK) as site:
        site.form(virtual_ip(address))
        second = site.add_machine()
        site.observer.check()

        second.run("ip", "address", "add", address, "dev", "eth0")
        until(lambda: site.observer.owners.overlaps, "both have answered")

        with pytest.raises(AssertionError, match=f"two owners: .* {second.mac} both answered"):
            site.observer.check()


@pytest.mark.smoke
def test_it_fails_a_block_for_a_traceback_unless_that_is_waived(workdir):
    def crash(site):
        [machine] = site.machines
        machine.program = lambda: [sys.executable, "-c", "1 / 0"]
        machine.start()
        machine.process.wait()

    with pytest.raises(AssertionError, match="traceback: node-1"), Site(workdir, count=1) as site:
        crash(site)
    with Site(workdir / "waived", count=1) as site:
        site.observer.waive(Check.TRACEBACK, because="the program crashes on purpose")
        crash(site)


def test_it_sees_an_outage_that_the_status_and_the_history_hide(site):
    old = site.form(virtual_ip())
    standbys = site.others(site.settle())
    client = site.add_client(VIRTUAL_IP)
    for each in standbys:
        each.run("sysctl", f"{NO_PINGS}=1")

    with faults.kill(old):
        new = site.serving(but=old)
        site.record_of_move(new)
        time.sleep(OUTAGE_SECONDS)
        new.run("sysctl", f"{NO_PINGS}=0")
        client.await_service()

    with pytest.raises(AssertionError, match=r"(?s)a wrong downtime.*beside a green status"):
        site.observer.check()


def switch_over_beside_a_job(site, *, kills_service):
    """The scene asserts nothing."""
    job = 'touch "$0/begun"; until [ -e "$0/go" ]; do sleep 0.1; done'
    release = site.machines[0].release
    nefia = [install(release) / "nefia"] if release else [sys.executable, "-m", "nefia"]
    work = (*nefia, "queue", "work", "--queue=q", "--", "sh", "-c", job, site.directory)
    site.form(virtual_ip(), web_server(), command("job", *work, stop_timeout="10m"))
    old = site.settle()
    site.add_client(VIRTUAL_IP, 80)
    old.call("queue_push", queue="q", payload=None)
    until((site.directory / "begun").exists, "the job runs")

    with faults.switchover(old):
        until(lambda: old.status()["services"][-1]["state"] == "stopping", "the switchover waits")
        if kills_service:
            _, pid = old.run("curl", "--silent", "--noproxy", "*", VIRTUAL_IP).stdout.split()
            os.kill(int(pid), signal.SIGKILL)
        time.sleep(OUTAGE_SECONDS if kills_service else 3 * FAR_SECONDS)
        (site.directory / "go").touch()
    site.record_of_move(site.settle())


@pytest.mark.parametrize(
    ("kills_service", "check"), [(True, Check.GREEN_OUTAGE), (False, Check.WRONG_DOWNTIME)]
)
def test_it_alone_finds_what_0_6_0_did_during_a_job(workdir, kills_service, check):
    with (
        pytest.raises(AssertionError, match=f"^The observer has seen {check.value}"),
        Site(workdir, namespaces(release="fbd323d")) as site,
    ):
        switch_over_beside_a_job(site, kills_service=kills_service)


def test_a_service_that_crashes_during_a_switchover_beside_a_job_passes_today(site):
    switch_over_beside_a_job(site, kills_service=True)


def test_each_fault_moves_the_services_and_the_observer_agrees_with_its_record(site):
    site.form(virtual_ip(), web_server())
    client = site.add_client(VIRTUAL_IP, 80)
    others = (faults.stop, faults.freeze, faults.freeze_all, faults.partition, faults.pulled_cable)
    for fault in (*faults.MOVES.values(), *others, faults.kill_with_guard):
        old = site.healthy()
        with fault(old):
            record = site.record_of_move(site.serving(but=old))
            client.await_service()
        assert record["data"]["from"] == old.node_id, fault.__name__
        # A switchover can fit between two of the client's requests.
        print(fault.__name__, record["data"]["downtime_ms"], client.outages[-1:])


@pytest.mark.smoke
@pytest.mark.parametrize("outages", [[Span(10, 14), Span(14.25, 14.5)], [Span(10, 14.5)]])
def test_an_outage_counts_for_its_neighbour_only_if_it_has_no_record(outages):
    failover = Span(10, 14)
    switchover = Span(14.25, 14.5)
    assert seconds_seen_of(failover, [failover, switchover], outages) >= 4
    assert seconds_seen_of(switchover, [failover, switchover], outages) <= 0.5
    assert seconds_seen_of(switchover, [switchover], outages) > 4


@pytest.mark.smoke
@pytest.mark.parametrize(("downtime_ms", "untimed"), [(None, [Span(2, 9)]), (300, [])])
def test_only_a_switchover_of_unknown_length_counts_from_its_request(downtime_ms, untimed):
    def event(second, kind, term, **data):
        at = f"1970-01-01T00:00:{second:02}Z"
        return {"at": at, "kind": kind, "code": kind, "term": term, "data": data}

    events = [
        event(0, "transfer", 2),
        event(1, "services_running", 3),
        event(2, "transfer", 3),
        event(3, "failover", 3, downtime_ms=1000),
        event(9, "services_running", 5),
        event(10, "failover", 5, downtime_ms=downtime_ms),
        event(20, "services_running", 6),
        event(21, "failover", 6, downtime_ms=None),
    ]
    assert [*untimed_switchovers(events)] == untimed

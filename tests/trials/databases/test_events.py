"""PostgreSQL, MariaDB, Redis and mosquitto keep their writes, on one machine and on a share.

All four run on one site, and clients write to them throughout each scene. The share is a directory
that all machines mount, and they have one kernel. So this shows nothing about NFS, or about writes
that a power cut takes from the page cache.
"""

import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.machines.images import INSTALL, run_in, scratch, with_packages
from tests.lab.machines.nspawn import base_image
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.data.shop import Server as MachineWithShare
from tests.trials.databases import steps
from tests.trials.databases.servers import SECONDS, SERVERS, Writer
from tests.trials.package_steps import upgrade
from tests.trials.units.faults import needs_freezer
from tests.waiting import at_leisure, repeating
from tools.debian_system import layer

INSTALL_SERVERS = """set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends \\
    postgresql mariadb-server redis-server mosquitto mosquitto-clients
rm /usr/sbin/policy-rc.d
"""
SET_UPS = {"pinned": steps.pin, "shared": steps.share}
SAMPLE_SECONDS = 0.1
UNSYNCED = {each.name for each in SERVERS if not each.syncs}


@pytest.fixture(scope="module")
def image(debian, package):
    """nefia is installed after the servers, so that dpkg knows both when it upgrades nefia."""
    below = f"{with_packages(debian, 'databases', INSTALL_SERVERS)}:{base_image(debian)}"
    with scratch() as directory:
        root = directory / "nefia"
        with layer(Path(below), root):
            shutil.copy(package, root / "var/tmp")
            run_in(root, f"{INSTALL} /var/tmp/{package.name}")
        yield Path(f"{root.with_suffix('.above')}:{below}")


@pytest.fixture(scope="module", params=SET_UPS)
def placement(request):
    return request.param


@pytest.fixture(scope="module")
def site(image, timeouts, placement):
    """Each placement has a site of its own."""
    with scratch() as directory:
        share = directory / "share"
        share.mkdir()
        with Site(directory, partial(MachineWithShare, image=image, share=share)) as site:
            for machine in site.machines:
                machine.write("etc/fstab", "/export /var/nas none bind 0 0\n")
                machine.type("mkdir /var/nas && mount /var/nas")
            site.machines[0].write(YAML, own_config(site.machines[0], timeouts))
            form_cluster(*site.machines)
            site.healthy()
            yield site


@pytest.fixture(scope="module")
def writers(site, placement):
    """The first machine's databases have data before nefia takes them over."""
    first = site.machines[0]
    writers = [Writer(site, server) for server in SERVERS]
    for writer in writers:
        at_leisure(partial(first.succeeds, writer.server.create), "Debian has started it", pause=1)
        writer.await_write(first)
    SET_UPS[placement](first)
    return writers


def serving(site, writers):
    """Return the leader, once all is well and each database has taken a write there."""

    def find():
        return next((each for each in site.machines if each.runs_services()), None)

    at_leisure(find, "a machine runs all databases", SECONDS, pause=0.5)
    leader = site.healthy(SECONDS)
    for writer in writers:
        writer.await_write(leader)
    return leader


@contextmanager
def writing(site, writers):
    """Yield the leader. No database may run on two machines during the block."""

    def look():
        for writer in writers:
            assert len(writer.running()) < 2, f"{writer.server.name} runs twice"

    leader = serving(site, writers)
    with ExitStack() as stack:
        stack.enter_context(repeating(look, SAMPLE_SECONDS))
        for writer in writers:
            stack.enter_context(writer)
        yield leader
        serving(site, writers)


def lost(site, writers):
    """Return each database's lost writes, and forget them, so no later scene is blamed."""
    leader = serving(site, writers)
    found = {each.server.name: each.lost(leader) for each in writers}
    for writer in writers:
        writer.acknowledged -= found[writer.server.name]
    return {name: numbers for name, numbers in found.items() if numbers}


@contextmanager
def planned(site, writers):
    """Yield the leader for an event in which each database stops cleanly, and loses nothing."""
    logged = {each: len(each.log_text) for each in site.machines}
    with writing(site, writers) as leader:
        before = {each: each.processes(leader) for each in SERVERS}
        yield leader
    assert lost(site, writers) == {}
    assert not any(pids & server.processes(leader) for server, pids in before.items())
    for machine, length in logged.items():
        assert "stop_failed" not in machine.log_text[length:]
        assert "service_failed" not in machine.log_text[length:]


@contextmanager
def unplanned(site, writers, *, must_lose=frozenset()):
    """Yield the leader for an event that kills the databases.

    Only mosquitto may lose writes, and none from before its last planned stop.
    """
    with planned(site, writers) as leader:
        saved = {each.server.name: each.acknowledged.copy() for each in writers}
        leader.type("systemctl restart nefia")
    with writing(site, writers) as leader:
        yield leader
    losses = lost(site, writers)
    assert must_lose <= losses.keys() <= UNSYNCED
    for name, numbers in losses.items():
        assert not numbers & saved[name]


def test_the_page_takes_them_over_with_their_data(site, writers):
    assert lost(site, writers) == {}
    leader = site.leader()
    assert [each.running() for each in writers] == [[leader]] * len(writers)


def test_a_restart_of_nefia(site, writers):
    with planned(site, writers) as leader:
        leader.type("systemctl restart nefia")


@needs_freezer
def test_a_slow_save(site, writers):
    with planned(site, writers) as leader, ThreadPoolExecutor(len(SERVERS)) as threads:
        stalls = [threads.submit(steps.stall_in_its_stop, leader, each) for each in SERVERS]
        leader.type("systemctl restart nefia")
        for each in stalls:
            each.result()


def test_a_slow_start(site, writers):
    with steps.slow_starts(site), planned(site, writers) as leader:
        leader.type("systemctl restart nefia")


def test_a_switchover(site, writers, placement):
    with planned(site, writers) as old:
        new = site.others(old)[0]
        if placement == "shared":
            old.type(f"nefia cluster transfer-leader --to {new}")
        else:
            old.type(f"nefia cluster transfer-leader --to {new}", fails=True)
            steps.move(old, new)
    assert site.leader() is new


def test_an_upgrade(site, writers, package, disks):
    later = steps.next_package(package, disks)
    with planned(site, writers):
        upgrade(site, later)
    for machine in site.machines:
        assert machine.type("dpkg-query --show nefia").endswith(".next\n")


def test_kill_9(site, writers):
    """It sets the bound for a cut, and shows that these scenes notice a lost write."""
    with unplanned(site, writers, must_lose=UNSYNCED) as leader:
        for pid in [pid for each in SERVERS for pid in each.processes(leader)]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def test_a_cut(site, writers, placement):
    """mosquitto may keep more than through kill -9, if it saves before the fence kills it."""
    with unplanned(site, writers) as old, faults.partition(old):
        at_leisure(lambda: not any(each.processes(old) for each in SERVERS), "they are killed")
        if placement == "shared":
            site.serving(but=old)


def test_the_data_goes_onto_a_share_and_each_machine_takes_a_turn(site, writers, placement):
    """It comes last, since nothing is pinned afterwards."""
    if placement == "pinned":
        with planned(site, writers) as holder:
            steps.share_what_is_pinned(holder)
    first = site.leader()
    for machine in (*site.others(first), first):
        with planned(site, writers) as leader:
            leader.type(f"nefia cluster transfer-leader --to {machine}")
        assert site.leader() is machine

"""A real daemon notices that a service's share goes, or is mounted afresh."""

import tempfile
from pathlib import Path

import pytest

from nefia.linux import landlock
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.services import command
from tests.lab.site import Site
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs_hosts]


@pytest.fixture
def site(workdir, pytestconfig):
    with Site(workdir, namespaces(release=pytestconfig.option.release), count=1) as opened:
        yield opened


@pytest.fixture
def share(site):
    """Return a mount point, and the commands to mount it and, between two writes, to unmount it."""
    (point := site.directory / "share").mkdir()
    image = site.directory / "share.img"
    mount = f"mount -o loop {image} {point}"
    site.machines[0].host.shell(f"mkfs.ext4 -q {image} 8M", mount)
    return point, mount, f"timeout 10 sh -c 'until umount {point}; do sleep 0.01; done'"


def deploy(site, point, **keys):
    """The hook stands for one that may mount, behind which a node does not look for the share."""
    [machine] = site.machines
    script = f"while :; do echo $$ >{point}/pid; sleep 0.1; done"
    hook = {"name": "hook", "kind": "hook", "on_promote": ["true"]}
    site.configure(
        services=[hook, command("shop", "sh", "-c", script, shared_data=[str(point)], **keys)]
    )
    site.cluster.form()
    machine.ok("data", "accept")
    return machine


def shop(machine):
    return machine.status()["services"][1]


def fault_codes(machine):
    return [each["code"] for each in machine.status()["faults"]]


def test_a_service_writes_again_after_a_remount_and_waits_after_an_unmount(site, share):
    point, mount, unmount = share
    machine = deploy(site, point)
    written = machine.root / point.relative_to("/") / "pid"
    at_leisure(written.exists, "the shop writes")

    machine.host.shell(unmount, mount)
    at_leisure(lambda: shop(machine)["failures"], "the remount is noticed")
    machine.host.shell(f"rm {point}/pid")
    at_leisure(written.exists, "the shop writes again")

    machine.host.shell(unmount)
    at_leisure(lambda: shop(machine)["state"] == "waiting", "the shop has ended")
    at_leisure(lambda: "data_missing" in fault_codes(machine), "status has the fault")


def test_a_command_does_not_start_on_the_mount_point_after_its_migration(site, share):
    point, _, unmount = share
    migrating = site.directory / "migrating"
    script = f"touch {migrating}; while test -e {point}/lost+found; do sleep 0.01; done"
    machine = deploy(site, point, before_start=["sh", "-c", script])
    at_leisure(migrating.exists, "the migration runs")

    machine.host.shell(unmount)

    at_leisure(lambda: shop(machine)["failures"], "the start has failed")
    assert [*(machine.root / point.relative_to("/")).iterdir()] == []


@pytest.fixture
def lasting():
    """A directory outside those that every command can write."""
    with tempfile.TemporaryDirectory(dir="/var/lib") as path:
        yield Path(path)


@pytest.mark.skipif(bool(landlock.why_unavailable()), reason="needs Landlock")
def test_a_command_writes_again_after_its_local_directory_was_replaced(site, lasting):
    [machine] = site.machines
    (cache := lasting / "cache").mkdir()
    written = machine.root / cache.relative_to("/") / "pid"
    script = f"while :; do echo $$ >{cache}/pid; sleep 0.1; done 2>/dev/null"
    site.form(command("shop", "sh", "-c", script, accept_local_data=[str(cache)]))
    at_leisure(written.exists, "the shop writes")

    machine.host.shell(f"mount -t tmpfs cache {cache}")

    at_leisure(written.exists, "the shop writes to the new mount")

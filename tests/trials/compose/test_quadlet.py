"""The manual's Podman container, as a unit, never runs on two machines at once."""

import pytest

from tests.lab import faults
from tests.manual.pages import section
from tests.trials.compose.judges import SERVE, Judges
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import push
from tests.trials.units.faults import all_killed, frozen, guard_and_daemon_stuck, needs_freezer

QUADLET, SERVICES = section("docs/guides/compose.md", "Podman")
STORAGE = """[storage]
driver = "vfs"
runroot = "/run/containers/storage"
graphroot = "/var/lib/containers/storage"
"""
SETTINGS = """[containers]
pids_limit = 0
[network]
firewall_driver = "iptables"
"""
"""The machines have no nft, and may lack the controller of cgroups that limits processes."""
STUCK = pytest.param(guard_and_daemon_stuck, marks=needs_freezer)


@pytest.fixture(scope="module")
def judges(site) -> Judges:
    make_image(site.machines[:1], "localhost/web:1", {"serve": SERVE}, 'CMD ["serve"]')
    for machine in site.machines:
        machine.write("etc/containers/storage.conf", STORAGE)
        machine.write("etc/containers/containers.conf", SETTINGS)
        machine.type("iptables --policy FORWARD ACCEPT")  # Docker has changed that.
        machine.type("podman load --input=/shared/image.tar")
        # A push refuses a Quadlet that differs between the machines.
        machine.write("var/lib/node.env", f"NEFIA_NODE_ID={machine.node_id}\n")
        for_judges = "Volume=/shared:/shared\nEnvironmentFile=/var/lib/node.env\n"
        quadlet = f"{QUADLET.text}{for_judges}StopTimeout=1\n"
        machine.write("etc/containers/systemd/web.container", quadlet)
        machine.type("systemctl daemon-reload")
    judges = Judges(site, "web.service")
    push(site, SERVICES.text)
    return judges


@pytest.mark.parametrize("fault", [faults.switchover, faults.partition, frozen, all_killed, STUCK])
def test_no_fault_leaves_two_copies(judges, fault):
    assert judges.overlaps(fault) == set()

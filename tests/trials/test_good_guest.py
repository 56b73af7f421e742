"""Under the shipped units, nefia changes on its hosts only what the manual lists."""

import pytest

from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import MANUAL
from tests.lab.site import Site
from tests.releases import RELEASES
from tests.trials.good_guest import GuestHub, image_with_docker
from tests.trials.host_record import Phase


@pytest.mark.parametrize("release", [pytest.param(None, id="fresh"), RELEASES[-1]])
def test_a_hubs_whole_life_leaves_its_hosts_as_they_were(debian, disks, release):
    """A `release` sets the hub up, and is then upgraded."""
    image = image_with_docker(debian, disks, release)
    with Site(disks, nspawn(image), count=0, network=MANUAL) as site:
        hub = GuestHub(site)
        hub.set_up()
        if release:
            hub.upgrade()
        hub.fail_over()
        hub.take_the_name()
        site.machines[-1].type("/root/prepare-host")
        hub.reboot(Phase.INSTALLED)
        hub.remove()
        hub.reboot(Phase.REBOOTED)

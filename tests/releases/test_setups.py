"""What worked under a release works today."""

import pytest

from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.releases.setups import SETUPS, SetUpHub

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]


@pytest.mark.parametrize("release", SETUPS)
def test_a_hub_that_was_set_up_for_a_release_works(tmp_path, release):
    with Site(tmp_path, count=1) as site:
        hub = SetUpHub(site, SETUPS[release])
        hub.check()
        assert [each["failures"] for each in hub.machine.status()["services"]] == [0, 0]

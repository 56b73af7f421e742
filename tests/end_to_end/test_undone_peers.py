"""A peer that a restore of 0.10.0 has undone, before, during and after a rolling upgrade."""

import pytest

from nefia.base.feature_levels import NEWEST_LEVEL
from tests.lab import faults
from tests.lab.remotes import Remotes
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, pytest.mark.release, needs_wireguard]

RELEASE = "c0ae07d"


def test_it_is_named_before_the_upgrade_and_stays_out_after_it(site: Site) -> None:
    for machine in site.machines:
        machine.release = RELEASE
    office = Remotes(site).form()
    before = str(site.directory / "before")
    after = str(site.directory / "after")
    site.leader().ok("snapshot", "save", before)
    office.tunnel("add", "phone", "--output", str(office.laptop_file))
    site.leader().ok("snapshot", "save", after)
    site.leader().ok("snapshot", "restore", before, "--yes")
    leader = site.serving()
    first, second = site.others(leader)

    first.release = None
    assert "phone of tunnel" in first.cli("config", "check").stderr
    for machine in (first, second, leader):
        assert "newer_format" in first.cli("snapshot", "restore", after, "--yes").stderr
        with faults.stop(machine):
            machine.release = None
        site.settle()
    until(lambda: site.leader().status()["feature_level"] == NEWEST_LEVEL, "the level rises")
    site.leader().ok("snapshot", "restore", after, "--yes")

    site.serving()
    office.await_replies()
    office.laptop.run("wg-quick", "up", str(office.laptop_file))
    assert not reaches(office.laptop, seconds=1)
    assert "phone" not in first.cli("config", "check").stderr

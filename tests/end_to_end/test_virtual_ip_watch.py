"""The watch on the virtual IP distinguishes a move from an overlap."""

import pytest

from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import on_one_host
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.realtime]
ADD = f"ip address add {VIRTUAL_IP}/24 dev eth0"


def move(site: Site, giving_up: str) -> None:
    old, new, _ = site.machines
    with on_one_host(site.machines, VIRTUAL_IP) as seen:
        old.host.shell(ADD)
        until(lambda: (old,) in seen, "the old host is seen to have it")
        old.host.shell(giving_up)
        new.host.shell(ADD)
        until(lambda: (new,) in seen or (old, new) in seen, "the new one is")


@pytest.mark.parametrize(
    "how", [f"ip address del {VIRTUAL_IP}/24 dev eth0", "ip link set eth0 down"]
)
def test_an_address_that_was_given_up_may_be_taken(site: Site, how: str) -> None:
    move(site, how)


def test_an_overlap_is_seen(site: Site) -> None:
    with pytest.raises(AssertionError, match="on several hosts at once"):
        move(site, "true")

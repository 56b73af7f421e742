"""The machines trial's watch on the virtual IP distinguishes a move from an overlap."""

import pytest

from tests.lab.hosts import Hosts, needs_hosts
from tests.lab.virtual_ip_watch import on_one_host
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.realtime]
ADDRESS = "10.231.7.10"
ADD = f"ip address add {ADDRESS}/24 dev eth0"


def move(giving_up: str) -> None:
    with Hosts(2) as hosts:
        old, new = hosts.all
        with on_one_host({"old": old, "new": new}, ADDRESS) as seen:
            old.run(*ADD.split())
            until(lambda: ("old",) in seen, "the old host is seen to have it")
            old.run(*giving_up.split())
            new.run(*ADD.split())
            until(lambda: ("new",) in seen or ("old", "new") in seen, "the new one is")


@pytest.mark.parametrize("how", [f"ip address del {ADDRESS}/24 dev eth0", "ip link set eth0 down"])
def test_an_address_that_was_given_up_may_be_taken(how: str) -> None:
    move(how)


def test_an_overlap_is_seen() -> None:
    with pytest.raises(AssertionError, match="on several hosts at once"):
        move("true")

"""The watch that spares an idle hub from listing its routes, against a real kernel."""

import sys

import pytest

from tests.lab.hosts import Host, needs_hosts

PROGRAM = """
import subprocess
from nefia.hub.link.route_watch import RouteWatch
def ip(lines):
    subprocess.run(["ip", "-batch", "-"], input=lines, text=True, check=True)
watch = RouteWatch("wg0")
assert watch.take_change() and watch.take_change(), "there is no link"
ip("link add wg0 type veth\\nlink set wg0 addrgenmode none\\nlink set wg0 up")
for change in (
    "address add 10.0.0.1/24 dev wg0",
    "route add 10.1.0.0/16 dev wg0 table 7",
    "route del 10.1.0.0/16 dev wg0 table 7",
    "route add fd00::/64 dev wg0",
    "route del fd00::/64 dev wg0",
    "\\n".join(f"route add 10.2.{n // 250}.{n % 250} dev wg0" for n in range(2000)),
    "address flush dev wg0",
    "link set wg0 down",
):
    # The kernel announces a link's carrier a moment later.
    assert not all(watch.take_change() for _ in range(5)), "it never rests"
    ip(change)
    assert watch.take_change(), change
ip("address add 192.0.2.10/24 dev lo valid_lft 3 preferred_lft 3")
while watch.take_change():
    pass
ip("address replace 192.0.2.10/24 dev lo valid_lft 3 preferred_lft 3")
assert not watch.take_change(), "a virtual IP was renewed"
watch.close()
assert watch.take_change()
"""


@needs_hosts
@pytest.mark.netns
def test_every_change_that_can_cost_a_route_is_noticed():
    with Host() as host:
        host.run(sys.executable, "-c", PROGRAM)

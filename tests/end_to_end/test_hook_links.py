"""A tutorial's wg0.conf on two machines, of which one calls its link ens18."""

import pytest

from nefia.tls.tunnel_keys import new_private_key
from tests.lab.hosts import TOOLS, needs
from tests.manual.machines import CLUSTER, manual_site
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs(*TOOLS, "wg", "iptables")]

TUNNEL = """[Interface]
PrivateKey = {key}
Address = 10.77.0.1/24
ListenPort = 51820
PostUp = iptables -A FORWARD -i %i -j ACCEPT; iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE
PostDown = iptables -t nat -D POSTROUTING -o eth0 -j MASQUERADE
"""
FILE = "/etc/nefia/wg0.conf"
SERVICES = f"""services:
  - {{name: wg0, kind: wireguard, config: {FILE}, endpoint: "192.0.2.11:51820"}}
"""
WARNING = "PostUp of wg0 names the interface eth0, which node-2 does not have"


@pytest.fixture
def site(workdir):
    with manual_site(workdir, count=2) as opened:
        yield opened


def test_the_standby_says_so_before_a_failover(site):
    first, second = site.machines
    second.host.shell("ip link set eth0 down", "ip link set eth0 name ens18 up")
    text = TUNNEL.format(key=new_private_key())
    first.install(FILE, text, 0o600)
    first.adopt(CLUSTER + SERVICES)
    first.found()
    invited = first.json("cluster", "invite", second.node_id)
    join = ("cluster", "join", invited["address"], "--token", invited["token"])
    assert WARNING in second.refused(*join)
    assert WARNING in second.refused("config", "check")
    second.type("systemctl start nefia")
    at_leisure(lambda: second.status()["state"] == "Follower", "its daemon joins all the same")
    assert "eth0" not in first.ok("config", "check")
    assert WARNING in second.refused("cluster", "status", "--check")
    at_leisure(lambda: second.status()["evidence"]["fitness"]["fitness"] == "fit", "it is eligible")

    repaired = text.replace("-o eth0", "-s 10.77.0.0/24 ! -o %i").replace("51820", "51821")
    first.install(FILE, repaired, 0o600)
    assert "its endpoint keeps the port 51820" in first.ok("config", "push", "--yes")
    at_leisure(lambda: WARNING not in str(second.status()), "the warning ends")

    first.install(FILE, text, 0o600)
    assert WARNING in first.refused("config", "push", "--yes")

    # node-1 has no route to the tunnel's network any more, so only NAT gets an answer from it.
    site.cluster.lead_with(second)
    ping = f"ping -c1 -W1 -I 10.77.0.1 {first.ip}"
    at_leisure(lambda: second.succeeds(ping), "the advised rule works on ens18")

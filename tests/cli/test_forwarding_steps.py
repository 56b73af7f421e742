"""Which hosts `config check` names before an upgrade, by what the devices may answer.

tests/end_to_end/test_isolation.py asks a real 0.10.0 and a real kernel.
"""

from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from nefia.api.hub.tunnels import Client
from nefia.cli.hub import forwarding_steps
from nefia.hub.access import edits
from nefia.hub.gateway import closing_links
from nefia.hub.gateway.closing_links import Route
from nefia.state.records import AccessPolicy

OFFICE = "10.1.0.0/24"
ROUTES = {
    Route("eth0", ip_network(OFFICE), is_on_link=True),
    Route("eth0", ip_network("0.0.0.0/0"), is_on_link=False),
    Route("eth1", ip_network("10.2.0.0/24"), is_on_link=True),
    Route("ppp0", ip_network("10.3.0.1/32"), is_on_link=True),
}


def device(routes=None, source="cluster", address="10.77.0.2/32", state="active"):
    client = Client(routes=routes)
    return SimpleNamespace(client=client, source=source, allowed_ips=[address], state=state)


@pytest.mark.parametrize(
    ("peer", "usual", "named"),
    [
        (device(), [OFFICE], ["eth1"]),
        (device([OFFICE]), None, ["eth1"]),
        (device(["0.0.0.0/0"], state="disabled"), [OFFICE], ["eth1"]),
        (device(["0.0.0.0/0"]), [OFFICE], ["eth0", "eth1", "ppp0"]),
        (device(), None, ["eth0", "eth1", "ppp0"]),
        (device(source="file"), [OFFICE], ["eth0", "eth1", "ppp0"]),
        (device(address="10.9.0.0/24"), [OFFICE], ["eth0", "eth1", "ppp0"]),
    ],
)
def test_far_hosts_are_named_only_if_a_device_may_answer_them(monkeypatch, peer, usual, named):
    hub = SimpleNamespace(defaults=SimpleNamespace(client=Client(routes=usual)))
    page = SimpleNamespace(result=SimpleNamespace(hub=hub, peers=[peer]))
    rules = SimpleNamespace(policy=edits.shown(AccessPolicy("none", ())))
    monkeypatch.setattr(forwarding_steps, "all_peers", lambda *_: page)
    monkeypatch.setattr(closing_links, "limited_routes", lambda *_: ROUTES)
    monkeypatch.setattr(closing_links, "routing_links", lambda *_: [])
    setup = SimpleNamespace(call=lambda _: rules)
    tunnel = SimpleNamespace(name="wg0", interface="wg0")

    steps = " ".join(forwarding_steps._of_version(setup, [tunnel], 4))

    assert [link for link in ("eth0", "eth1", "ppp0") if link in steps] == named

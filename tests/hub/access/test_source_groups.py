"""Whose rules apply to each source address, also in the moment when an address changes hands."""

from ipaddress import ip_interface

import pytest

from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.access.restriction import Restriction
from nefia.hub.link.device import PeerStatus
from nefia.state.records import AccessRule, TunnelAccess

HOST, NETWORK, INSIDE, OUTSIDE = "10.0.0.2/32", "10.7.0.0/24", "10.7.0.255/32", "10.7.1.0/32"


def peers(**networks):
    return {
        key: WireguardPeer(public_key=key, name=key, allowed_ips=tuple(map(ip_interface, each)))
        for key, each in networks.items()
    }


def test_each_network_has_its_peers_group_and_unknown_groups_are_noticed():
    access = TunnelAccess("wg0", "group:misspelt", (AccessRule("office", "group:printers"),))
    wanted = peers(a=[HOST, NETWORK], b=[INSIDE], c=[OUTSIDE], d=["10.0.0.3/32"])
    made = Restriction.of(access, wanted, {"a": "office", "b": "printers", "c": "ofice"})
    assert made.groups == {
        HOST: "office",
        NETWORK: "office",
        INSIDE: "printers",
        OUTSIDE: "ofice",
        "10.0.0.3/32": "",
    }
    assert made.without_rules == {"ofice", "misspelt"}


@pytest.mark.parametrize(
    ("wanted", "blocked"),
    [
        ({"a": [HOST, NETWORK], "b": [OUTSIDE]}, []),
        ({"a": [NETWORK], "b": [HOST]}, [HOST]),
        ({"a": [HOST]}, [NETWORK]),
        ({"a": [HOST, NETWORK], "b": [INSIDE]}, [INSIDE]),
        ({"a": [HOST, NETWORK], "b": ["10.7.0.0/25"]}, ["10.7.0.0/25"]),
        ({"a": [HOST, NETWORK], "b": ["10.7.0.0/23"]}, []),
    ],
)
def test_what_a_peer_is_about_to_lose_is_blocked_meanwhile(wanted, blocked):
    idle = {"endpoint": "", "latest_handshake": 0, "received_bytes": 0, "sent_bytes": 0}
    present = {"a": PeerStatus(public_key="a", networks=frozenset({HOST, NETWORK}), **idle)}
    final = Restriction.of(TunnelAccess("wg0"), peers(**wanted), {"a": "guests", "b": "office"})
    meanwhile = final.while_changing(peers(**wanted), present)
    assert meanwhile.groups == final.groups | dict.fromkeys(blocked)

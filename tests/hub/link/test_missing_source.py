"""Status names the clients for whose IP version a tunnel has no `source`."""

from pathlib import Path

import pytest

from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.endpoints import missing_source

IPV4 = "192.0.2.10"
IPV6 = "2001:db8::10"


@pytest.mark.parametrize("handshake", [0, 1_800_000_000], ids=["unanswered", "connected"])
@pytest.mark.parametrize(
    ("source", "endpoint", "lacking"),
    [
        (IPV4, "[2001:db8::1]:4000", [6]),
        (IPV6, "192.0.2.1:4000", [4]),
        (IPV4, "192.0.2.1:4000", []),
        (IPV4, "[::ffff:192.0.2.1]:4000", []),
        (IPV6, "", []),
        ((IPV4, IPV6), "[2001:db8::1]:4000", []),
        ("", "[2001:db8::1]:4000", []),
    ],
)
def test_a_client_counts_once_it_has_called(source, endpoint, lacking, handshake):
    config = WireguardConfig(name="wg0", config=Path("wg0.conf"), source=source)
    status = PeerStatus(
        public_key="key",
        endpoint=endpoint,
        latest_handshake=handshake,
        received_bytes=0,
        sent_bytes=0,
    )
    peer = WireguardPeer(public_key="key", name="phone")
    remarks = missing_source(config, {"key": status}, {"key": peer})
    assert [(each.ip_version, each.peers) for each in remarks] == [(it, "phone") for it in lacking]

"""A gateway needs forwarding on the link by which the replies come, too."""

import pytest

from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.link import forwarding

HUB = parse_tunnel_file("[Interface]\nAddress = 10.77.0.1/24\n")
DEFAULT, NETWORK = "00000000", "00FFFFFF"


@pytest.mark.parametrize(
    ("masks", "named"),
    [
        ({"off.7": DEFAULT, "on": NETWORK}, ["net.ipv4.conf.off/7.forwarding"]),
        ({"off.7": NETWORK}, ["net.ipv4.conf.off/7.forwarding"]),
        ({"on": DEFAULT, "off.7": NETWORK}, []),
        ({"on": NETWORK, "off.7": NETWORK}, []),
        ({}, []),
    ],
)
def test_an_uplink_that_does_not_forward_is_named(tmp_path, monkeypatch, masks, named):
    for link, value in {"wg0": "1", "on": "1", "off.7": "0"}.items():
        (tmp_path / "ipv4/conf" / link).mkdir(parents=True)
        (tmp_path / "ipv4/conf" / link / "forwarding").write_text(value)
    rows = [f"{link} 0 0 1 0 0 0 {mask} 0 0 0" for link, mask in (masks | {"wg0": NETWORK}).items()]
    (tmp_path / "route").write_text("\n".join(["Iface Destination", *rows]))
    monkeypatch.setattr(forwarding, "SYSCTLS", tmp_path)
    monkeypatch.setattr(forwarding, "ROUTES", tmp_path / "route")
    assert forwarding.forwarding_off("wg0", HUB, (), gateway=True) == named
    assert forwarding.forwarding_off("wg0", HUB, (), gateway=False) == []

"""What the leader makes of a request about a tunnel's peers, with the tunnel's file."""

from __future__ import annotations

from typing import Any

import pytest

from nefia.base.errors import Conflict, NotFound
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.services.tunnel.admission import PeerRegistry
from nefia.services.tunnel.peer_directory import FilePeers, PeerDirectory
from nefia.tls.tunnel_keys import public_key_of
from tests.state.test_state_tunnels import addition, key

FILE = f"""
[Interface]
PrivateKey = {key("hub")}
Address = 10.0.0.1/24, fe80::1/64
### Client anna
[Peer]
PublicKey = {key("anna")}
AllowedIPs = 10.0.0.2, 10.8.0.0/16
[Peer] # twin
PublicKey = {key("one")}
[Peer]
# Name = twin
PublicKey = {key("two")}
[Peer]
# PrivateKey = {key("secret")}
PublicKey = {key("exit")}
AllowedIPs = 10.0.0.9, 0.0.0.0/0
"""
DIRECTORY = PeerDirectory("wg0", FilePeers(parse_tunnel_file(FILE)), PeerRegistry({}, 0, None, {}))


def test_peers_of_a_file_have_names() -> None:
    assert [each.name for each in DIRECTORY.peers] == ["anna", "peer-10.0.0.9", "twin", "twin"]


def test_what_the_file_gives_away_is_reserved() -> None:
    command = DIRECTORY.addition(addition("new"), "", {})
    assert command.networks == ("10.0.0.0/24",)
    assert command.reserved == ("10.0.0.1/32", "10.0.0.2/32", "10.0.0.9/32")


@pytest.mark.parametrize(
    ("fields", "part"),
    [
        ({"name": "anna"}, "has a peer anna"),
        ({"public_key": key("anna")}, "key of anna"),
        ({"public_key": public_key_of(key("hub"))}, "own key"),
        ({"allowed_ips": ("10.8.1.0/24",)}, "of anna"),
        ({"allowed_ips": ("10.0.0.1/32",)}, "of the hub"),
        ({"allowed_ips": ("192.0.2.0/24",)}, "of node-2"),
    ],
)
def test_nothing_is_taken_from_another(fields: dict[str, Any], part: str) -> None:
    with pytest.raises(Conflict, match=part):
        DIRECTORY.addition(addition("new", **fields), "", {"192.0.2.2/32": "node-2"})


def test_whom_to_remove_is_not_guessed() -> None:
    with pytest.raises(Conflict):
        DIRECTORY.removal("twin", force=True, level=3)
    with pytest.raises(NotFound):
        DIRECTORY.removal(key("mistyped"), force=False, level=3)
    for name in ("two", "exit", "elsewhere"):
        command = DIRECTORY.removal(key(name), force=name == "elsewhere", level=3)
        command.check()
        assert command.public_key == key(name)


def directory_of(text: str) -> PeerDirectory:
    return PeerDirectory("wg0", FilePeers(parse_tunnel_file(text)), DIRECTORY.registry)


def test_a_disabled_peer_of_the_file_keeps_its_address() -> None:
    directory = directory_of(FILE + "#[disabled] [Peer]\n#[disabled] AllowedIPs = 10.0.0.3/32\n")
    reserved = directory.addition(addition("new"), "", {}).reserved
    assert reserved == ("10.0.0.1/32", "10.0.0.2/31", "10.0.0.9/32")


def test_an_address_without_a_network_is_named_as_the_cause() -> None:
    with pytest.raises(Conflict, match="names no network"):
        directory_of("[Interface]\nAddress = 10.13.13.1\n").addition(addition("new"), "", {})


def test_a_peer_is_found_by_the_name_in_its_comment() -> None:
    directory = directory_of(f"# Client: Jürgen K (2)\n[Peer]\nPublicKey = {key('j')}\n")
    assert directory.removal("Jürgen K", force=False, level=3).name == "Jürgen-K"
    directory.removal("Jürgen K", force=False, level=2).check()

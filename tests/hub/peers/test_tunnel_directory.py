"""How the leader resolves a request about a tunnel's peers against the tunnel's file."""

from typing import Any

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, NotFound
from nefia.config.schema.services import AddressConfig, RouteConfig
from nefia.config.tunnel.references import competing_routes
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.peer_directory import FilePeers, PeerDirectory
from nefia.tls.tunnel_keys import public_key_of
from tests.state.peers import addition, key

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


def test_names_of_the_first_releases_still_find_their_peers() -> None:
    comments = [
        "# Office laptop",
        "# Office laptop",
        "# Tom (old)",
        "# Tom",
        "# Name: Mira B\n# mb",
    ]
    text = "".join(
        f"{comment}\n[Peer]\nPublicKey = {key(str(n))}\nAllowedIPs = 10.0.0.{n}\n\n"
        for n, comment in enumerate(comments)
    )
    directory = evolve(DIRECTORY, file=FilePeers(parse_tunnel_file(text)))
    names = [each.name for each in directory.hub.peers]
    assert names == ["Office-laptop", "Office-laptop", "peer-10.0.0.2", "Tom", "Mira-B"]
    for n, former in enumerate(["peer-10.0.0.0", "peer-10.0.0.1", "peer-10.0.0.2", "Tom", "mb"]):
        assert directory.removal(former, force=False).public_key == key(str(n))
    with pytest.raises(Conflict) as caught:
        directory.find("Office-laptop")
    assert key("0") in caught.value.hint


def test_addresses_of_the_file_are_reserved() -> None:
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
def test_nothing_is_taken_from_another_peer(fields: dict[str, Any], part: str) -> None:
    with pytest.raises(Conflict, match=part):
        DIRECTORY.addition(addition("new", **fields), "", {"192.0.2.2/32": "node-2"})


def test_the_peer_to_remove_is_not_guessed() -> None:
    with pytest.raises(Conflict):
        DIRECTORY.removal("twin", force=True)
    with pytest.raises(NotFound):
        DIRECTORY.removal(key("mistyped"), force=False)
    for name in ("two", "exit", "elsewhere"):
        command = DIRECTORY.removal(key(name), force=name == "elsewhere")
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
    assert directory.removal("Jürgen K", force=False).name == "Jürgen-K"


@pytest.mark.parametrize(
    ("network", "cause"),
    [
        ("10.0.0.255/32", "10.0.0.255 is the broadcast address of 10.0.0.0/24"),
        ("10.0.0.0/32", "10.0.0.0 is the network address of 10.0.0.0/24"),
        ("fd00::/128", "fd00:: is the network address of fd00::/64"),
        ("255.255.255.255/32", "is the broadcast address"),
    ],
)
def test_a_peer_gets_no_broadcast_or_network_address(network: str, cause: str) -> None:
    directory = directory_of("[Interface]\nAddress = 10.0.0.1/24, fd00::1/64, 10.1.0.1/31\n")
    with pytest.raises(InvalidArgument, match=cause):
        directory.addition(addition("new", allowed_ips=(network,)), "", {})
    hosts = ("10.1.0.0/32", "10.2.0.255/32", "fd00::ffff:ffff:ffff:ffff/128")
    assert directory.addition(addition("new", allowed_ips=hosts), "", {}).allowed_ips == hosts


def test_a_peer_gets_no_network_that_a_service_routes() -> None:
    routes = [RouteConfig(to=f"10.{n}.0.0/16", table=table) for n, table in ((20, 254), (21, 7))]
    services = [
        AddressConfig(name="lan", routes=tuple(routes)),
        AddressConfig(name="inside", interface="wg0", routes=(RouteConfig(to="10.22.0.0/16"),)),
    ]
    directory = evolve(DIRECTORY, service_routes=competing_routes(DIRECTORY.hub, "wg0", services))
    with pytest.raises(Conflict, match=r"the service lan has a route to 10\.20\.0\.0/16"):
        directory.addition(addition("new", allowed_ips=("10.20.0.0/16",)), "", {})
    others = ("10.20.1.0/24", "10.21.0.0/16", "10.22.0.0/16")
    assert directory.addition(addition("new", allowed_ips=others), "", {}).allowed_ips == others

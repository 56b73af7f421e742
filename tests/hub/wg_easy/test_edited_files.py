"""wg-easy's files as people edit and save them are read as wg-easy ran them, or refused."""

import pytest

from nefia.base.errors import InvalidArgument
from nefia.hub import wg_easy
from nefia.hub.wg_easy.environment import read_environment
from tests.hub.wg_easy.data import Client, write_14, write_15

COMPOSE = """\
x-shared: &shared
  WG_MTU: 1380
services:
  vpn:
    image: ghcr.io/wg-easy/wg-easy:14
    env_file: [vpn.env, {path: absent.env, required: false}]
    environment:
      <<: *shared
      WG_HOST: vpn.example.org  # Büro
      WG_ENABLE_EXPIRES_TIME: true
      WG_ALLOWED_IPS: >-
        10.20.0.0/16,
        10.30.0.0/16
      WG_POST_UP: |
        echo "$$HOME"
        iptables -t nat -A POSTROUTING -j MASQUERADE
  other:
    image: example/other
    environment:
      - WG_HOST=other.example.org
      - WG_PORT=1
"""


@pytest.mark.parametrize(
    ("address", "allowed"),
    [
        (" 10.8.0.2 ", ["10.8.0.2/32"]),
        ("172.20.4.0/24, 10.8.0.2", ["10.8.0.2/32", "172.20.4.0/24"]),
        ("10.8.0.2/32,172.20.4.1/24,fd00::/64 #", ["10.8.0.2/32", "172.20.4.0/24", "fd00::/64"]),
        ("0.0.0.0/0, 10.8.0.2", ["10.8.0.2/32"]),
    ],
)
def test_networks_in_an_address_are_routed_to_the_client(tmp_path, address, allowed):
    [client] = wg_easy.read(write_14(tmp_path, [Client(2, more={"address": address})])).clients
    assert [*client.peer.allowed_ips] == allowed
    assert bool(client.notes) == ("0.0.0.0/0" in address)


@pytest.mark.parametrize("address", ["", "10.8.0.2/32", "10.8.0.2, 172.20.4.0/24", "laptop", "#"])
def test_an_address_that_wg_refuses_is_named(tmp_path, address):
    with pytest.raises(InvalidArgument, match="'Laptop 2': its address"):
        wg_easy.read(write_14(tmp_path, [Client(2, more={"address": address})]))


def test_an_empty_key_or_expiry_is_none(tmp_path):
    edited = Client(2, more={"preSharedKey": "", "expiredAt": ""})
    [client] = wg_easy.read(write_14(tmp_path, [edited])).clients
    assert (client.peer.preshared_key, client.peer.expires_at) == ("", 0)
    assert not client.peer.disabled


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("name", ["compose.yaml", "compose.yaml.txt"])
def test_a_compose_file_is_read_as_yaml(tmp_path, name, encoding):
    (tmp_path / "vpn.env").write_text("WG_PORT=443\nWG_HOST=old.example.org\n")
    (file := tmp_path / name).write_text(COMPOSE, encoding, newline="\r\n")
    assert read_environment(file, ()) == {
        "WG_HOST": "vpn.example.org",
        "WG_PORT": "443",
        "WG_MTU": "1380",
        "WG_ENABLE_EXPIRES_TIME": "true",
        "WG_ALLOWED_IPS": "10.20.0.0/16, 10.30.0.0/16",
        "WG_POST_UP": 'echo "$HOME"\niptables -t nat -A POSTROUTING -j MASQUERADE',
    }


@pytest.mark.parametrize("quote", ["", "'"])
def test_a_hook_keeps_its_further_lines(tmp_path, quote):
    file = write_14(tmp_path, [])
    hook = 'iptables -A FORWARD -j ACCEPT\niptables -t nat -A POSTROUTING -j "MASQUERADE"'
    (tmp_path / "env").write_text(f"WG_POST_UP={quote}{hook}{quote}\n\nWG_HOST=a.example\n")
    assert read_environment(tmp_path / "env", ())["WG_POST_UP"] == hook
    assert wg_easy.read(file, tmp_path / "env").has_nat


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("WG_HOST=${DOMAIN}", r"^WG_HOST is .*DOMAIN.*placeholder"),
        ("environment:\n  - WG_DEFAULT_DNS=$DNS", "^WG_DEFAULT_DNS is .*placeholder"),
        ("environment:\n  - WG_PORT", "^WG_PORT is .*placeholder"),
        ("WG_HOST=https://a.example", "^a WG_ variable is wrong: WG_HOST"),
        ("WG_HOST=a.example:443", "^a WG_ variable is wrong: WG_HOST"),
        ("WG_HOST=a.example\nset WG_PORT=443", "env:2 names WG_PORT"),
        ("environment:\n  PASSWORD: secret\n  PASSWORD: secret2", "env:3 is not valid YAML"),
        ("environment:\n  WG_ALLOWED_IPS: [10.0.0.0/8]", "is a list"),
        ("services:\n  a: {image: wg-easy}\n  b: {image: wg-easy}", "several services"),
        ("services:\n  a: {extends: b}", "extends another"),
        ("services:\n  a: {env_file: gone.env}", "gone.env.*is not there"),
        ("services:\n  a: {image: wg-easy}", "sets no variable"),
    ],
)
def test_a_fault_in_the_variables_is_not_blamed_on_the_data(tmp_path, text, cause):
    file = write_14(tmp_path, [])
    (tmp_path / "env").write_text(text)
    with pytest.raises(InvalidArgument, match=cause) as caught:
        wg_easy.read(file, tmp_path / "env")
    assert "secret" not in caught.value.message


def test_a_placeholder_is_no_fault_if_it_is_overridden_or_unused(tmp_path):
    (env := tmp_path / "vpn.env").write_text("WG_HOST=${DOMAIN}\nPASSWORD_HASH=$2a$12$x\n")
    assert wg_easy.read(write_14(tmp_path, []), env, ["WG_HOST=a.example"]).host == "a.example"
    assert wg_easy.read(write_15(tmp_path, [Client(2)]), env).host == "192.0.2.10"


@pytest.mark.parametrize(
    ("dns", "is_named"),
    [("172.18.0.3", True), ("10.8.0.1", True), ("10.8.0.2", False), ("9.9.9.9, lan", False)],
)
def test_a_name_server_that_may_have_run_beside_wg_easy_is_named(tmp_path, dns, is_named):
    server = wg_easy.read(write_14(tmp_path, [Client(2)]), variables=[f"WG_DEFAULT_DNS={dns}"])
    assert [dns in each for each in server.notes] == ([True] if is_named else [])


@pytest.mark.parametrize("assignment", ["dev=eth0;", "DEV=eth0;"])
def test_a_shell_variable_does_not_end_a_hook(tmp_path, assignment):
    path = tmp_path / "env"
    path.write_text(f"WG_POST_UP=first;\n{assignment}\nsecond;\nHOME=/root\nWG_HOST=vpn\n")
    assert read_environment(path, ())["WG_POST_UP"] == "first;\nsecond;"

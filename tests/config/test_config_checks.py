"""Tunnels and addresses in nefia.yaml: every mistake that would only show at the first failover."""

from collections.abc import Callable
from ipaddress import ip_interface
from pathlib import Path
from re import escape
from typing import Any

import pytest

from nefia import config
from nefia.base.errors import InvalidConfiguration
from nefia.config import Config
from nefia.config.tunnel.wg_quick import (
    MAX_FILE_BYTES,
    MAX_PEERS,
    TunnelFile,
    WireguardPeer,
    parse_tunnel_file,
    read_tunnel_file,
)
from nefia.config.validation.programs import lacking, missing_hook_files
from tests.config.workspace import SECRET, Workspace
from tests.config.workspace import workspace as workspace


def virtual_ip(**values: Any) -> dict[str, Any]:
    own = {"name": "floating", "kind": "address", "address": "192.0.2.10/24", "interface": "eth0"}
    return own | values


def test_flows_lack_conntrackd_which_keeps_no_daemon_from_starting(workspace: Workspace) -> None:
    assert lacking(workspace.load(virtual_ip())) == []
    assert lacking(workspace.load(virtual_ip(flows=True))) == ["conntrackd", "nft"]
    (workspace.bin / "conntrackd").touch(mode=0o755)
    assert lacking(workspace.load(virtual_ip(flows=True))) == ["nft"]


def test_flows_go_one_way_within_a_cluster(workspace: Workspace) -> None:
    first = virtual_ip(flows=True, flows_interface="eth1")
    second = first | {"name": "other", "address": "192.0.2.11/24"}
    assert workspace.mistakes(first, second) == []
    assert "differs from eth1" in workspace.mistake(first, second | {"flows_interface": "eth2"})
    assert "no effect without `flows: true`" in workspace.mistake(first | {"flows": False})
    assert "needs a cluster" in workspace.mistake(first, enabled=False)


def test_a_good_tunnel(workspace: Workspace) -> None:
    assert workspace.mistakes() == []
    assert workspace.mistakes(virtual_ip(), workspace.tunnelled(source="192.0.2.10")) == []


@pytest.mark.parametrize("tool", ["wg", "ip", "bash"])
def test_the_tools_are_needed(workspace: Workspace, tool: str) -> None:
    (workspace.bin / tool).unlink()
    assert f"needs the program {tool}, which is not in the PATH" in workspace.mistake()


def test_the_file_is_there(workspace: Workspace) -> None:
    workspace.tunnel.unlink()
    assert f"{workspace.tunnel} cannot be used: No such file" in workspace.mistake()


@pytest.mark.parametrize(("mode", "is_open"), [(0o604, True), (0o601, True), (0o640, False)])
def test_the_file_is_not_open_to_everyone(workspace: Workspace, mode: int, is_open: bool) -> None:
    workspace.tunnel.chmod(mode)
    assert ["access it; chmod 0600 /" in mistake for mistake in workspace.mistakes()] == [
        True
    ] * is_open


@pytest.mark.parametrize("name", ["longer-than-most.conf", "wg 0.conf", "wg0.txt", "wg:0.conf"])
def test_the_file_names_the_interface(workspace: Workspace, name: str) -> None:
    workspace.tunnel = workspace.tunnel.rename(workspace.tunnel.with_name(name))
    assert f"{name} does not name an interface" in workspace.mistake()


def test_fifteen_characters_name_one(workspace: Workspace) -> None:
    workspace.tunnel = workspace.tunnel.rename(workspace.tunnel.with_name("as-long-as-this.conf"))
    assert workspace.mistakes() == []


def test_a_unit_of_systemd_would_start_it_too(workspace: Workspace) -> None:
    wants = workspace.directory / "multi-user.target.wants"
    wants.mkdir()
    (wants / "wg-quick@wg1.service").touch()
    assert workspace.mistakes() == []
    (wants / "wg-quick@wg0.service").symlink_to("/nowhere")
    assert "systemctl disable --now wg-quick@wg0" in workspace.mistake()


@pytest.mark.parametrize(
    ("interface", "part"),
    [
        ("SaveConfig = true", "has SaveConfig = true"),
        ("saveconfig=true # no", "has SaveConfig = true"),
        ("ListenPort = 0", 'has "0" for a ListenPort'),
        ("ListenPort = many", 'has "many" for a ListenPort'),
        (
            "Address = 10.77.0.1/33",
            '"10.77.0.1/33", which is not an IP address or network (line 5)',
        ),
    ],
)
def test_refused_interface_settings(workspace: Workspace, interface: str, part: str) -> None:
    workspace.write_tunnel(interface)
    assert part in workspace.mistake()


@pytest.mark.parametrize(
    "interface", ["SaveConfig = false", "DNS = 192.0.2.53", "#SaveConfig = true", "MTU = 1400"]
)
def test_allowed_interface_settings(workspace: Workspace, interface: str) -> None:
    workspace.write_tunnel(interface)
    assert workspace.mistakes() == []


def test_dns_needs_resolvconf(workspace: Workspace) -> None:
    workspace.write_tunnel("DNS = 192.0.2.53")
    (workspace.bin / "resolvconf").unlink()
    assert "has DNS, which needs resolvconf" in workspace.mistake()


def test_a_hub_has_a_port(workspace: Workspace) -> None:
    workspace.tunnel.write_text(f"[Interface]\nPrivateKey = {SECRET}\n")
    assert "has no ListenPort" in workspace.mistake()


@pytest.mark.parametrize(
    ("peer", "part"),
    [
        ("AllowedIPs = 0.0.0.0/0", "has a peer with AllowedIPs of prefix /0"),
        ("AllowedIPs = ::/0", "has a peer with AllowedIPs of prefix /0"),
        ("Endpoint = 192.0.2.7", "an Endpoint that is not host:port"),
        ("PublicKey = cut", "peer-10.77.0.11, with no PublicKey of 44"),
        ("Endpoint = x:1\nPersistentKeepalive = 25s", "that is not from 0 to 65535"),
    ],
)
def test_refused_peer_settings(workspace: Workspace, peer: str, part: str) -> None:
    workspace.write_tunnel(peer=peer)
    assert part in workspace.mistake()


@pytest.mark.parametrize(
    ("interface", "peer"),
    [
        ("Table = off", "AllowedIPs = 0.0.0.0/0"),
        ("Table = 77", "AllowedIPs = 0.0.0.0/0"),
        ("", "PersistentKeepalive = 25\nEndpoint = 192.0.2.7:1"),
        ("", "PersistentKeepalive = off"),
        ("", "PersistentKeepalive = 25"),
    ],
)
def test_allowed_peer_settings(workspace: Workspace, interface: str, peer: str) -> None:
    workspace.write_tunnel(interface, peer)
    assert workspace.mistakes() == []


@pytest.mark.parametrize(
    "address", ["10.77.0.2:9700", "10.77.0.11:9700", "10.88.7.7:9700", "[fd77::2]:9700"]
)
def test_the_cluster_may_not_go_through_the_tunnel(workspace: Workspace, address: str) -> None:
    said = workspace.mistake(advertise_addr=address)
    assert f"has the cluster's advertise_addr, {address}, inside the tunnel" in said
    said = workspace.mistake(peers=[{"id": "n2", "address": address}])
    assert f"has the cluster's peers[0], {address}, inside the tunnel" in said


def test_where_wg_quick_sets_no_routes_only_its_own_networks_count(workspace: Workspace) -> None:
    workspace.write_tunnel("Table = off")
    assert workspace.mistakes(advertise_addr="10.88.7.7:9700") == []
    assert "inside the tunnel" in workspace.mistake(advertise_addr="10.77.0.2:9700")


def test_a_host_name_is_not_looked_up(workspace: Workspace) -> None:
    assert workspace.mistakes(advertise_addr="node-1.example:9700") == []


def test_a_peer_may_not_have_a_network_that_a_service_routes(workspace: Workspace) -> None:
    said = workspace.mistake(virtual_ip(routes=[{"to": "10.88.0.0/16"}]), workspace.tunnelled())
    assert "gives 10.88.0.0/16 to the peer peer-10.77.0.11, but the service floating" in said
    assert (
        workspace.mistakes(virtual_ip(routes=[{"to": "10.0.0.0/8"}]), workspace.tunnelled()) == []
    )


def test_missing_key_files_of_hooks_are_named(workspace: Workspace) -> None:
    workspace.write_tunnel("PostUp = wg set %i private-key /no/%i.key; cat /etc/passwd")
    assert missing_hook_files(workspace.load(workspace.tunnelled())) == ["/no/wg0.key"]


def test_one_tunnel_for_each_interface(workspace: Workspace) -> None:
    said = workspace.mistake(workspace.tunnelled(), workspace.tunnelled(name="other"))
    assert said == "services[1].config: names the same interface as services[0]"


@pytest.mark.parametrize("before", [[], [{"address": "192.0.2.11/24"}]])
def test_a_source_is_listed_before_its_tunnel(
    workspace: Workspace, before: list[dict[str, str]]
) -> None:
    services = [virtual_ip(**values) for values in before]
    said = workspace.mistake(*services, workspace.tunnelled(source="192.0.2.10"))
    assert "192.0.2.10 is not a virtual IP of an earlier address service" in said


@pytest.mark.parametrize(
    ("key", "value", "part"),
    [
        ("address", "192.0.2.10", "is not an IP address with its prefix"),
        ("address", "192.0.2.10/33", "is not an IP address with its prefix"),
        ("address", "somewhere/24", "is not an IP address with its prefix"),
        ("interface", "x" * 128, "is not an interface's name"),
        ("interface", "a/b", "is not an interface's name"),
        ("interface", "..", "is not an interface's name"),
    ],
)
def test_an_address_must_be_valid(workspace: Workspace, key: str, value: str, part: str) -> None:
    said = workspace.mistake(virtual_ip(**{key: value}))
    assert said.startswith(f"services[0].{key}: ")
    assert part in said


def test_an_address_belongs_to_one_service(workspace: Workspace) -> None:
    said = workspace.mistake(virtual_ip(), virtual_ip(name="other", address="192.0.2.10/32"))
    assert said == "services[1].address: is already used by services[0]"


def test_a_node_keeps_its_own_address(workspace: Workspace) -> None:
    said = workspace.mistake(virtual_ip(address="192.0.2.1/24"))
    assert "192.0.2.1 is also this node's advertise_addr" in said


def test_a_source_is_an_address(workspace: Workspace) -> None:
    said = workspace.mistake(virtual_ip(), workspace.tunnelled(source="192.0.2.10/24"))
    assert '"192.0.2.10/24" is not an IP address' in said


def test_a_hub_is_read_as_wg_quick_reads_it() -> None:
    text = (
        "[interface]\nlistenport=7\nADDRESS = 10.0.0.1/24,fd00::1/64\naddress = 10.1.0.1/16\n"
        "Table = off\nDNS = 9.9.9.9\nPostDown = a = b %i # no\nPostDown = c\nPreDown = d\n"
        "[Peer] # the first\nPublicKey=A=\nAllowedIPs=10.0.0.2\nEndpoint = x:1\n"
        "PersistentKeepalive = 25\n[Peer]\nPublicKey = B=\n"
    )
    assert parse_tunnel_file(text) == TunnelFile(
        listen_port=7,
        addresses=tuple(map(ip_interface, ("10.0.0.1/24", "fd00::1/64", "10.1.0.1/16"))),
        table="off",
        dns=("9.9.9.9",),
        pre_down=("d",),
        post_down=("a = b %i # no", "c"),
        peers=(
            WireguardPeer(
                public_key="A=",
                name="the-first",
                allowed_ips=(ip_interface("10.0.0.2/32"),),
                endpoint="x:1",
                keepalive="25",
            ),
            WireguardPeer(public_key="B=", name="peer-B-"),
        ),
    )


@pytest.mark.parametrize(
    ("write", "part"),
    [
        (lambda path: path.write_bytes(bytes(MAX_FILE_BYTES + 1)), "is longer than"),
        (lambda path: path.write_text("[Peer]\n" * (MAX_PEERS + 1)), "the limit is"),
    ],
)
def test_a_hub_is_bounded(tmp_path: Path, write: Callable[[Path], int], part: str) -> None:
    path = tmp_path / "wg0.conf"
    write(path)
    with pytest.raises(ValueError, match=part):
        read_tunnel_file(path)


def test_all_mistakes_of_one_tunnel_are_reported_at_once(workspace: Workspace) -> None:
    workspace.write_tunnel("SaveConfig = true", "PersistentKeepalive = 25s")
    workspace.tunnel.chmod(0o644)
    for part, mistake in zip(
        ("chmod 0600", "SaveConfig", "PersistentKeepalive"), workspace.mistakes(), strict=True
    ):
        assert part in mistake


def test_a_command_has_something_to_run(workspace: Workspace) -> None:
    mistake = workspace.mistake({"name": "app", "kind": "command", "run": []})
    assert mistake == "services[0].run: is empty; write the program and its arguments"


@pytest.mark.parametrize(
    ("text", "part"),
    [
        (f"[Interface]\nPrivatKey = {SECRET}", 'has "privatkey" in [interface], which neither'),
        (f"[Peer]\nPrivateKey = {SECRET}", 'has "privatekey" outside [Interface]'),
        (f"[Interface]\n{SECRET}", "has a line in [interface], which neither"),
        (f"PrivateKey = {SECRET}", 'has "privatekey" outside [Interface]'),
        (f"[Interface]\nPrivateKey = {SECRET[1:]}", "has a privatekey that is not a key"),
        (f"[Peer]\nPresharedKey = {SECRET}{SECRET}", "has a presharedkey that is not a key"),
    ],
)
def test_a_value_that_wg_would_quote_with_its_secret_never_reaches_it(text: str, part: str) -> None:
    """wg's messages quote the line or key, and would appear in the log, status and history."""
    with pytest.raises(ValueError, match=escape(part)) as caught:
        parse_tunnel_file(text)
    assert SECRET[1:20] not in str(caught.value)


def test_a_mistake_names_its_own_service_despite_earlier_mistakes(workspace: Workspace) -> None:
    mistakes = workspace.mistakes(
        {"name": "one", "kind": "command"},
        {"name": "two", "kind": "no such"},
        {"name": "three", "kind": "command", "run": []},
        {"name": "one", "kind": "hook"},
    )
    assert {each.split(":")[0] for each in mistakes} == {
        "services[0].run",
        "services[1].kind",
        "services[2].run",
        "services[3].name",
    }


def test_a_mistake_names_its_own_rule(workspace: Workspace) -> None:
    """A Reactor with a faulty rule is checked as a whole once that rule is fixed."""
    rule = {"name": "r", "on": "x", "do": []}
    reactor = {"name": "r", "kind": "reactor", "listen": "127.0.0.1:1", "token_file": "/t"}
    mistakes = workspace.mistakes(reactor | {"rules": [{"name": "a"}, rule]})
    assert all(not each.startswith("services[0].rules[0].do: has no") for each in mistakes)


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"secret_file": "/none"}, "secret_file: /none cannot be read"),
        ({"headers_file": "/none"}, "headers_file: /none cannot be read"),
        ({"headers": {"content-length": "1"}}, "nefia sets itself"),
        ({"headers": {"a b": "1"}}, "is not a header"),
        ({"headers": {"A": "1\r\nB: 2"}}, "one line"),
        ({"headers": {"A": "1"}, "webhook": ""}, "is for a webhook"),
    ],
)
def test_mistakes_of_an_alert(workspace: Workspace, fields: dict[str, object], says: str) -> None:
    alert = {"action": "alert", "webhook": "https://example.org"} | fields
    reactor = {"name": "r", "kind": "reactor", "rules": [{"name": "a", "do": [alert]}]}
    [mistake] = workspace.mistakes(reactor)
    assert mistake.startswith("services[0].rules[0].do[0].")
    assert says in mistake


def test_a_webhook_with_an_invalid_port(workspace: Workspace) -> None:
    rule = {"name": "a", "do": [{"action": "alert", "webhook": "http://a:80800/"}]}
    assert "65535" in workspace.mistake({"name": "r", "kind": "reactor", "rules": [rule]})


def load_command(directory: Path, keys: str) -> Config:
    path = directory / "nefia.yaml"
    path.write_text(f"services: [{{name: a, kind: command, run: [sleep, '9'], {keys}}}]")
    return config.load(path, state_dir="/state", environ={}, is_root=False)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ("can_run_weight: -20", "can_run_weight: has no effect without an eligibility check"),
        ("can_run_successes: 2", "can_run_successes: has no effect without an eligibility check"),
        ("can_run_tcp: 5, can_run_weight: 1", "can_run_tcp: "),
        ("can_run_is_role: true", "can_run_is_role: has no effect without an eligibility check"),
        ("can_run: [x], can_run_is_role: true, can_run_weight: 1", "remove can_run_weight"),
        ("can_run: [x], role_grace: 5s", "role_grace: has no effect without a role"),
        (
            "can_run: [x], can_run_is_role: true}, "
            "{name: b, kind: command, run: [x], can_run: [x], can_run_is_role: true",
            "services[1].can_run_is_role: is set for a too",
        ),
        (
            "can_run_http: 'http://192.0.2.10:8008/primary', can_run_is_role: true}, "
            "{name: b, kind: address, address: 192.0.2.10/24",
            "has a check that asks a virtual IP",
        ),
        ("rise: 2", 'did you mean "can_run_successes"?'),
        ("fall: 2", 'did you mean "can_run_failures"?'),
        ("weight: 2", 'did you mean "can_run_weight"?'),
    ],
)
def test_mistakes_in_eligibility_checks(tmp_path: Path, keys: str, message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=escape(message)) as refused:
        load_command(tmp_path, keys)
    assert len(refused.value.details["mistakes"]) == 1


def test_a_number_may_have_a_plus_sign(tmp_path: Path) -> None:
    (service,) = load_command(tmp_path, "can_run: [test, +1], can_run_weight: +20").services
    assert (service.can_run, service.can_run_weight) == (("test", "+1"), 20)

"""Tunnels' files that wg-quick accepts, and that would silently do something else than intended."""

import subprocess
from pathlib import Path

import pytest

from nefia.config.kinds import advice
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.guard.kinds.wireguard import POST_UP
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import PeerRegistry, admit
from nefia.services.guarded.hook_script import build_hook_script
from tests.config.workspace import Workspace
from tests.config.workspace import workspace as workspace

OTHER_KEY = "B" * 42 + "A="
PEERS = [{"id": "n2", "address": "198.51.100.2:9700"}]


def notes(workspace: Workspace, **cluster: object) -> list[str]:
    found = advice(workspace.load(workspace.tunnelled(), **cluster))
    return [each.removeprefix(f"{workspace.tunnel}: ") for each in found]


@pytest.mark.parametrize("order", [1, -1], ids=["key first", "address first"])
def test_a_missing_peer_line_gives_no_key_anothers_address(
    workspace: Workspace, order: int
) -> None:
    first = ["PublicKey = " + "A" * 43 + "=", "AllowedIPs = 10.77.0.11/32"][::order]
    second = [f"PublicKey = {OTHER_KEY}", "AllowedIPs = 10.77.0.12/32"][::order]
    lines = ["[Interface]", "ListenPort = 7", "[Peer]", *first, *second]
    workspace.tunnel.write_text("\n".join(lines))
    [note] = notes(workspace)
    assert "add the missing [Peer] line" in note
    registry = PeerRegistry({}, 0, None, {})
    admitted = admit("wg0", read_tunnel_file(workspace.tunnel), registry, {}, HookOverrides())
    assert {key: it.networks for key, it in admitted.peers.items()} == {
        OTHER_KEY: {"10.77.0.12/32"}
    }
    assert "a [Peer] line is missing" in admitted.problems[0]


def test_a_replaced_key_works_and_is_named(workspace: Workspace) -> None:
    workspace.write_tunnel(peer=f"PublicKey = {OTHER_KEY}")
    [note] = notes(workspace)
    assert note.startswith("the PublicKey in line 10 replaces the one before it")
    assert [peer.public_key for peer in read_tunnel_file(workspace.tunnel).peers] == [OTHER_KEY]


def with_route(workspace: Workspace, route: str) -> None:
    (workspace.bin / "ip").write_text(
        f'#!/bin/sh\ncase "$4" in 198.*) echo "{route}";; *) echo "local $4 dev eth0";; esac\n'
    )


@pytest.mark.parametrize("table", ["main", "254"])
def test_a_default_route_must_not_take_raft(workspace: Workspace, table: str) -> None:
    workspace.write_tunnel(f"Table = {table}", "AllowedIPs = 0.0.0.0/0")
    with_route(workspace, "default via 192.0.2.254 dev eth0 metric 100")
    assert "peers[0], 198.51.100.2:9700, into the tunnel" in workspace.mistake(peers=PEERS)


@pytest.mark.parametrize(
    ("network", "route"), [("0.0.0.0/0", "198.51.100.0/24 dev eth0"), ("::/0", "default dev eth0")]
)
def test_a_default_route_beside_raft_works_and_is_named(
    workspace: Workspace, network: str, route: str
) -> None:
    workspace.write_tunnel("Table = main", f"AllowedIPs = {network}")
    with_route(workspace, route)
    [note] = notes(workspace, peers=PEERS)
    assert "become the leader's default route" in note


def test_a_hook_may_keep_raft_off_the_default_route(workspace: Workspace) -> None:
    hook = "PreUp = ip route add 198.51.100.2 via 192.0.2.254"
    workspace.write_tunnel(f"Table = main\n{hook}", "AllowedIPs = 0.0.0.0/0")
    with_route(workspace, "default via 192.0.2.254 dev eth0 metric 100")
    assert len(notes(workspace, peers=PEERS)) == 1


def test_the_main_table_by_its_number_must_not_take_raft(workspace: Workspace) -> None:
    workspace.write_tunnel("Table = 254", "AllowedIPs = 198.51.100.0/24")
    assert "inside the tunnel" in workspace.mistake(peers=PEERS)


@pytest.mark.parametrize(
    ("hook", "said"),
    [
        ('PostUp = echo "$WG_CONFIG"', "wg-quick strip"),
        ("PostUp = sleep 600 && true", "raise start_timeout"),
    ],
)
def test_what_only_wg_quick_allows_is_named(workspace: Workspace, hook: str, said: str) -> None:
    workspace.write_tunnel(hook)
    [note] = notes(workspace)
    assert said in note


@pytest.mark.parametrize(
    "hook",
    [
        "ufw route allow in on %i out on eth0",
        "iptables -A FORWARD -i %i -j ACCEPT 2>/dev/null; echo 1 > /proc/sys/net/ipv4/ip_forward",
        "echo $(hostname) $(date) >> /var/log/wg.log 2>&1",
        "cp /opt/vpn/hosts /etc/hosts",
        "mount | grep -q nfs; ip -4 route add 10.0.0.0/8 dev %i; ip neigh flush all",
        "tc qdisc add dev %i root cake bandwidth 10mbit",
        "systemd-run --wait --pipe --collect sh -c 'ip netns add vpn; touch /tmp/up'",
        "(sleep 600; true) &",
        'logger "do not touch /opt/state"',
    ],
)
def test_what_works_is_not_named(workspace: Workspace, hook: str) -> None:
    workspace.write_tunnel(f"PostUp = {hook}")
    assert notes(workspace) == []


def post_up(directory: Path, hook: bytes) -> bytes:
    """Run a file's PostUp as the guard does, and return its output."""
    path, script = directory / "wg0.conf", directory / "script"
    path.write_bytes(b"[Interface]\n# Gr\xfc\xdfe\nPostUp = " + hook + b"\n")
    facts = build_hook_script(WireguardConfig(name="wg0", config=path), read_tunnel_file(path))
    script.write_text(facts.script, encoding="utf-8")
    argv = ("bash", script, POST_UP)
    return subprocess.run(argv, stdout=subprocess.PIPE, check=True, umask=0o077).stdout


def test_a_hook_in_windows_1252_keeps_its_bytes(tmp_path: Path) -> None:
    hook = b"printf '%s\\n' \"B\xfcro's\" '\xe4a' %i \xc3\xa4"
    assert post_up(tmp_path, hook) == b"B\xfcro's\n\xe4a\nwg0\n\xc3\xa4\n"


def test_a_hook_has_the_umask_of_wg_quicks_unit(tmp_path: Path) -> None:
    assert post_up(tmp_path, b"umask") == b"0022\n"


def test_a_hook_that_bash_cannot_parse_is_named(workspace: Workspace) -> None:
    (workspace.bin / "bash").unlink()
    (workspace.bin / "bash").symlink_to("/bin/bash")
    hooks = "PostUp = true\nPostUp = if true; then echo 'a\n"
    workspace.tunnel.write_text(f"[Interface]\nListenPort = 7\n{hooks}")
    [note] = notes(workspace)
    assert note.startswith("PostUp 2 of 2 is not valid in bash")


def test_a_hook_has_the_functions_of_wg_quick(tmp_path: Path, monkeypatch, capfd) -> None:
    functions = {"cmd": "echo theirs", "greet": 'cmd echo "$1 on $INTERFACE"', "refuse": "die no"}
    (tmp_path / "wg-quick").write_text(
        "".join(f"{name}() {{\n{body}\n}}\n" for name, body in functions.items())
    )
    (tmp_path / "wg-quick").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    assert post_up(tmp_path, b"greet 'a  b'; greet c") == b"a  b on wg0\nc on wg0\n"
    for hook, says in (
        (b"refuse", "no\nPostUp 1 of 1 failed"),
        (b"typo", "typo: command not found"),
    ):
        with pytest.raises(subprocess.CalledProcessError):
            post_up(tmp_path, hook + b"; true")
        assert says in capfd.readouterr().err

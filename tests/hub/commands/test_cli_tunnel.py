"""`nefia tunnel`: the files that it writes, and its requests to the daemon."""

import json
import stat
from ipaddress import ip_interface
from pathlib import Path

import pytest

from nefia.base.errors import (
    EXIT_FAILED,
    EXIT_UNKNOWN_OUTCOME,
    EXIT_USAGE,
    NoLeader,
)
from nefia.cli.hub import tunnel_init
from nefia.config import load
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.tls.tunnel_keys import public_key_of
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.answers import ADDED, HUB, LOST, PEER
from tests.manual.pages import STEP_BY_STEP, blocks
from tests.state.peers import key


def test_it_is_repeated_with_the_same_key_until_there_is_an_answer(tmp_path: Path) -> None:
    answers, file = iter([LOST, NoLeader("none"), ADDED]), tmp_path / "a.conf"
    with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}, tunnel_add=lambda _: next(answers)) as fake:
        result = run("tunnel", "add", "a", "--output", str(file), "--expires", "2d", "--qr")
    assert result.exit_code == 0, result.stderr
    [(_, public_key)] = {(each.request_id, each.params.public_key) for each in fake.requests[1:]}
    private_key = read_tunnel_file(file).private_key
    assert public_key_of(private_key) == public_key
    assert private_key not in repr([each.raw for each in fake.requests]) + result.output
    assert fake.requests[-1].raw["expires"] == "2d"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert "\N{FULL BLOCK}" in result.stdout


@pytest.mark.release
def test_an_outcome_that_stays_unknown_says_what_to_do(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("nefia.cli.framework.LEADER_WAIT_SECONDS", 0.3)
    answers, file = iter([LOST]), tmp_path / "a.conf"
    with FakeDaemon(
        tmp_path, tunnel_list={"hub": HUB}, tunnel_add=lambda _: next(answers, NoLeader("none"))
    ):
        result = run("tunnel", "add", "a", "--output", str(file))
    assert result.exit_code == EXIT_UNKNOWN_OUTCOME
    assert "rotate it instead" in result.stderr
    assert not file.exists()


def test_no_peer_is_added_whose_configuration_would_be_lost(tmp_path: Path) -> None:
    file = tmp_path / "a.conf"
    file.write_text("another key")
    with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}) as fake:
        assert run("tunnel", "add", "a", "--output", str(file)).exit_code == EXIT_USAGE
        fake.answers["tunnel_list"] = {"hub": HUB | {"endpoint": None}}
        assert "endpoint of wg0 is not known" in run("tunnel", "add", "a").stderr
    assert file.read_text() == "another key"


@pytest.mark.parametrize(
    ("options", "lines"),
    [
        ((), ["MTU = 1300", "AllowedIPs = 10.0.0.0/24"]),
        (("--mtu", "1280", "--full-tunnel"), ["MTU = 1280", "AllowedIPs = 0.0.0.0/0, ::/0"]),
        (("--dns", "10.0.0.1,corp.example.org"), ["DNS = 10.0.0.1, corp.example.org"]),
    ],
)
def test_the_client_configuration(tmp_path: Path, options, lines) -> None:
    hub = {"hub": HUB | {"mtu": 1300}}
    with FakeDaemon(tmp_path, tunnel_list=hub, tunnel_add=ADDED):
        assert set(lines) <= set(run("tunnel", "add", "a", *options).stdout.splitlines())


def test_a_route_leaves_out_the_hubs_endpoint(tmp_path: Path) -> None:
    hub = {"hub": HUB | {"endpoint": "192.0.2.1:7"}}
    with FakeDaemon(tmp_path, tunnel_list=hub, tunnel_add=ADDED):
        shown = run("tunnel", "add", "a", "--route", "192.0.2.0/30").stdout
    assert "AllowedIPs = 10.0.0.0/24, 192.0.2.0/32, 192.0.2.2/31\n" in shown


@pytest.mark.parametrize(
    "options",
    [("--dns", "10.0.0.300"), ("--dns", "a;b"), ("--mtu", "9"), ("--mtu", "900", "--full-tunnel")],
)
def test_no_peer_is_added_with_a_configuration_that_cannot_work(tmp_path: Path, options) -> None:
    with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}) as fake:
        assert run("tunnel", "add", "a", *options).exit_code == EXIT_USAGE
    assert {each.action for each in fake.requests} <= {"tunnel_list"}


FOUND = {"peer": PEER | {"state": "active", "public_key": key("a")}, "in_effect": True}
OTHER_KEY = FOUND | {"differences": [{"setting": "public_key", "has": "A", "asked": "B"}]}


class TestIfNeeded:
    def test_the_second_run_keeps_the_file_and_its_key(self, tmp_path: Path) -> None:
        file, peers = tmp_path / "a.conf", []
        words = ("tunnel", "add", "a", "--output", str(file), "--if-needed", "-o", "json")

        def add(request):
            if peers:
                return FOUND | {"peer": peers[0]}
            peers.append(FOUND["peer"] | {"public_key": request.params.public_key})
            return ADDED | {"peer": peers[0]}

        with FakeDaemon(tmp_path, tunnel_list={"hub": HUB, "peers": peers}, tunnel_add=add):
            first, text = json.loads(run(*words).stdout), file.read_text()
            second = json.loads(run(*words).stdout)
            assert (first["changed"], second["changed"], len(peers)) == (True, False, 1)
            assert first.keys() == second.keys()
            assert "MTU is none, not 1300" in run(*words, "--mtu", "1300").stderr
            peers[0]["public_key"] = key("another")
            assert "its key belongs to no peer" in run(*words).stderr
        assert file.read_text() == text

    @pytest.mark.parametrize("options", [(), ("--qr",), ("--output", "a.conf")])
    def test_no_key_is_shown_that_the_peer_lacks(self, tmp_path, monkeypatch, options) -> None:
        monkeypatch.chdir(tmp_path)
        with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}, tunnel_add=OTHER_KEY):
            result = run("tunnel", "add", "a", "--if-needed", *options)
        assert (result.exit_code, result.stdout) == (0, "")
        assert "Nothing was changed" in result.stderr
        assert not (tmp_path / "a.conf").exists()

    def test_a_peer_that_differs_is_an_error(self, tmp_path: Path) -> None:
        with FakeDaemon(tmp_path, tunnel_list={"hub": HUB}, tunnel_add=OTHER_KEY):
            result = run("tunnel", "add", "a", "--if-needed", "--public-key", key("b"))
        assert (result.exit_code, result.stdout) == (EXIT_FAILED, "")
        assert "public_key is A, not B" in result.stderr


NO_PEERS = {"hub": HUB, "peers": [], "cursor": None}


def peers_file(directory: Path, names) -> str:
    sections = (
        f"# {name}\n[Peer]\nPublicKey = {key(str(n))}\nAllowedIPs = fd00::{n + 1:x}\n"
        for n, name in enumerate(names)
    )
    (directory / "many.conf").write_text("".join(sections))
    return str(directory / "many.conf")


@pytest.mark.release
def test_an_import_takes_a_request_for_each_thousand(tmp_path: Path) -> None:
    file = peers_file(tmp_path, ["twin", "twin-2", "twin", *(f"p{n}" for n in range(1000))])
    imported = {"refused": {key("5"): "It is in the way."}, "in_effect": True}
    with FakeDaemon(tmp_path, tunnel_list=NO_PEERS, tunnel_import=imported) as fake:
        result = run("tunnel", "import", file)
    first, second = (each.params for each in fake.requests if each.action == "tunnel_import")
    assert [(len(each.peers), each.wait) for each in (first, second)] == [(1000, False), (3, True)]
    assert [each.name for each in first.peers[:3]] == ["twin", "twin-2", "twin-3"]
    assert "p2 is not imported: It is in the way." in result.stderr
    assert "A client's path through wg0 was not tested." in result.stderr
    assert result.stdout.endswith("1002 imported, 0 known already, 1 refused.\n")
    assert result.exit_code == EXIT_FAILED


def test_a_dry_run_asks_the_leader(tmp_path: Path) -> None:
    file = peers_file(tmp_path, "ab")
    answer = {"refused": {key("1"): "It is in the way."}, "in_effect": False}
    with FakeDaemon(tmp_path, tunnel_list=NO_PEERS, tunnel_import=answer) as fake:
        result = run("tunnel", "import", file, "--dry-run")
        assert fake.requests[-1].params.dry_run
    assert result.stderr == "b is not imported: It is in the way.\n"
    assert result.stdout.endswith("1 to import, 0 known already, 1 refused.\n")
    assert "tunnel_add" not in {each.action for each in fake.requests}


def test_a_dry_run_in_parts_says_what_it_cannot_find(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("nefia.api.hub.tunnels.MAX_IMPORTED_PEERS", 2)
    answer = {"refused": {}, "in_effect": False}
    with FakeDaemon(tmp_path, tunnel_list=NO_PEERS, tunnel_import=answer):
        result = run("tunnel", "import", peers_file(tmp_path, "abc"), "--dry-run")
    assert "checks these peers in 2 separate parts" in result.stderr


@pytest.fixture
def init(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Runs `nefia tunnel init` on a machine that has 10.77.0.5/16 and the tools."""
    for tool in ("wg", "ip", "bash", "nft"):
        (tmp_path / tool).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(
        tunnel_init, "_own_addresses", lambda: {ip_interface("10.77.0.5/16"): "lan"}
    )
    config = tmp_path / "nefia.yaml"
    config.write_text("# Our gateway.\n")
    options = ("--config", str(config), "--directory", str(tmp_path))
    return lambda *arguments: run("tunnel", "init", *options, *arguments)


@pytest.mark.parametrize(
    "text",
    [
        next(block.text for block in blocks(STEP_BY_STEP) if block.text.startswith("cluster:")),
        "",
        "priority: 5\nservices: []\n",
        "services:\nhttp:\n    listen: 127.0.0.1:9701\n",
        "services:\n- name: a\n  kind: hook\npriority: 5\n",
        "services:\n    -   {name: a, kind: hook}\n",
    ],
)
def test_init_adds_to_any_nefia_yaml(tmp_path: Path, init, text) -> None:
    config = tmp_path / "nefia.yaml"
    config.write_text(text)
    result = init("--virtual-ip", "10.99.0.10/24")
    assert result.exit_code == 0, result.stderr
    services = load(config, state_dir="/s", environ={}, is_root=False).services
    assert [each.name for each in services[-2:]] == ["wg0-address", "wg0"]


def test_init_makes_a_private_nefia_yaml(tmp_path: Path, monkeypatch, init) -> None:
    config = tmp_path / "new" / "nefia.yaml"
    monkeypatch.setattr("nefia.base.places.SYSTEM_CONFIG", config)
    monkeypatch.setattr("nefia.base.places._user_config", lambda environ: config)
    result = run("tunnel", "init", "--directory", str(tmp_path), "--virtual-ip", "192.0.2.10/24")
    assert result.exit_code == 0, result.stderr
    assert stat.S_IMODE(config.stat().st_mode) == 0o600


def test_init_writes_tunnels_that_do_not_get_in_each_others_way(tmp_path: Path, init) -> None:
    for arguments in (("--virtual-ip", "192.0.2.10/24"), ("wg1", "--nat")):
        result = init(*arguments)
        assert result.exit_code == 0, result.stderr
    config = tmp_path / "nefia.yaml"
    address, *tunnels = load(config, state_dir="/s", environ={}, is_root=False).services
    assert address.address == "192.0.2.10/24"
    assert [each.source for each in tunnels] == ["192.0.2.10"] * 2
    hubs = [read_tunnel_file(each.config) for each in tunnels]
    assert [(str(*hub.addresses), hub.listen_port) for hub in hubs] == [
        ("10.78.0.1/24", 51820),
        ("10.79.0.1/24", 51821),
    ]
    assert [each.gateway for each in tunnels] == [False, True]
    assert hubs[0].private_key != hubs[1].private_key
    assert stat.S_IMODE(tunnels[0].config.stat().st_mode) == 0o600
    assert config.read_text().startswith("# Our gateway.\n")


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("wg0", "--endpoint", "hub:7"), "wg0.conf exists already"),
        (("wg1",), "where clients will reach the hub"),
        (("../x", "--endpoint", "hub:7"), "names an interface"),
        (("wg1", "--endpoint", "hub"), "would be wrong: services[1].endpoint"),
        (("wg1", "--endpoint", "hub:7", "--port", "51820"), "wg0 has the port 51820"),
        (("wg1", "--endpoint", "hub:7", "--network", "10.77.3.0/24"), "10.77.0.5/16 of lan"),
        (("wg1", "--endpoint", "hub:7", "--network", "10.1.0.1/32"), "no room for a peer"),
        (("wg1", "--endpoint", "hub:7", "--network", "10.1.0.255/24"), "is the broadcast address"),
        (("wg1", "--virtual-ip", "192.0.2.10"), "with a prefix"),
    ],
)
def test_a_refused_init_changes_nothing(tmp_path: Path, init, arguments, cause) -> None:
    assert init("--endpoint", "hub:7").exit_code == 0
    before = {path: path.read_bytes() for path in tmp_path.iterdir() if path.is_file()}
    result = init(*arguments)
    assert result.exit_code != 0
    assert cause in result.stderr
    assert {path: path.read_bytes() for path in tmp_path.iterdir() if path.is_file()} == before

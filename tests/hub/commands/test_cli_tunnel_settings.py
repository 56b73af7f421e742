"""`nefia tunnel show`, `set`, `defaults` and `rotate`, and the settings in `add` and `list`."""

import json
from pathlib import Path

import pytest

from nefia.base.errors import EXIT_UNKNOWN_OUTCOME, EXIT_USAGE, NoLeader
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.tls.tunnel_keys import public_key_of
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.answers import ADDED, HUB, LOST, PEER, sent
from tests.state.peers import key

DEFAULTS = {"client": {"routes": ["10.5.0.0/16"], "dns": ["10.0.0.1"]}, "lifetime_ms": 86_400_000}
LEVEL_4 = {"hub": HUB | {"defaults": DEFAULTS, "public_key": key("hub")}}
SHOWN = LEVEL_4 | {"peer": PEER | {"public_key": key("old"), "has_preshared_key": True}}
UPGRADE = "Upgrade all members first"


def test_a_peers_own_settings_take_the_place_of_the_defaults(tmp_path: Path) -> None:
    added = ADDED | {"peer": PEER | {"client": {"dns": [], "keepalive": 0}}}
    with FakeDaemon(tmp_path, tunnel_list=LEVEL_4, tunnel_add=added) as fake:
        text = run("tunnel", "add", "a", "--dns", "", "--keepalive", "0", "--owner", "A K").stdout
    assert sent(fake) == {"owner": "A K", "client": {"dns": [], "keepalive": 0}}
    assert text.endswith("AllowedIPs = 10.0.0.0/24, 10.5.0.0/16\n")
    assert "DNS" not in text


@pytest.mark.parametrize(
    ("options", "params"),
    [
        (("--expires", "2d"), {"expires": "2d"}),
        (("--expires", "1.5d"), {"expires": "1.5d"}),
        (("--expires", "never", "--unset", "owner"), {"unset": ["expires", "owner"]}),
        (("--group", "never", "--unset", "dns"), {"group": "never", "unset": ["dns"]}),
        (("--full-tunnel",), {"client": {"routes": ["0.0.0.0/0", "::/0"]}}),
        (("--route", ""), {"client": {"routes": []}}),
        (("--allowed-ips", "10.0.0.9"), {"allowed_ips": ["10.0.0.9/32"]}),
    ],
)
def test_set_sends_only_what_is_given(tmp_path: Path, options, params) -> None:
    with FakeDaemon(tmp_path, tunnel_list=LEVEL_4, tunnel_set=ADDED) as fake:
        assert run("tunnel", "set", "a", *options).exit_code == 0
    assert sent(fake, 0) == params


@pytest.mark.parametrize("options", [(), ("--mtu", "1300", "--unset", "mtu"), ("--expires", "0s")])
def test_set_refuses_what_makes_no_sense(tmp_path: Path, options) -> None:
    with FakeDaemon(tmp_path, tunnel_set=ADDED):
        assert run("tunnel", "set", "a", *options).exit_code == EXIT_USAGE


def test_defaults_are_shown_or_changed(tmp_path: Path) -> None:
    changed = {"service": "wg0", "defaults": {"lifetime_ms": 5_400_000}, "changed": True}
    with FakeDaemon(tmp_path, tunnel_list=LEVEL_4, tunnel_defaults=changed) as fake:
        assert "Lifetime:              1d\n" in run("tunnel", "defaults").stdout
        assert not json.loads(run("tunnel", "defaults", "-o", "json").stdout)["changed"]
        assert {each.action for each in fake.requests} == {"tunnel_list"}
        result = run("tunnel", "defaults", "--lifetime", "90m", "--reuse-addresses-after", "never")
    assert sent(fake) == {"lifetime": "90m", "unset": ["reuse_addresses_after"]}
    assert "1h30m" in result.stdout


def test_rotate_repeats_one_request_and_writes_a_complete_file(tmp_path: Path) -> None:
    answers, file = iter([LOST, NoLeader("none"), ADDED]), tmp_path / "a.conf"
    with FakeDaemon(tmp_path, tunnel_show=SHOWN, tunnel_rotate=lambda _: next(answers)) as fake:
        result = run("tunnel", "rotate", "a", "--output", str(file))
    assert result.exit_code == 0, result.stderr
    asked = {(r.request_id, r.params.name, r.params.public_key) for r in fake.requests[1:]}
    [(_, old_key, new_key)], written = asked, read_tunnel_file(file)
    assert (old_key, new_key) == (key("old"), public_key_of(written.private_key))
    assert written.peers[0].preshared_key == fake.requests[-1].params.preshared_key != ""
    assert written.private_key not in repr([each.raw for each in fake.requests]) + result.output
    assert "DNS = 10.0.0.1\n" in file.read_text()


def test_rotate_to_the_clients_own_key_keeps_the_preshared_key(tmp_path: Path) -> None:
    with FakeDaemon(tmp_path, tunnel_show=SHOWN, tunnel_rotate=ADDED) as fake:
        assert run("tunnel", "rotate", "a", "--public-key", key("new")).exit_code == 0
    assert sent(fake) == {}


def test_no_key_is_rotated_whose_file_would_be_lost(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("nefia.cli.framework.LEADER_WAIT_SECONDS", 0.3)
    file = tmp_path / "a.conf"
    file.write_text("the old key")
    with FakeDaemon(tmp_path, tunnel_show=SHOWN, tunnel_rotate=LOST) as fake:
        assert run("tunnel", "rotate", "a", "--output", str(file)).exit_code == EXIT_USAGE
        assert [each.action for each in fake.requests] == ["tunnel_show"]
        result = run("tunnel", "rotate", "a")
    assert (result.exit_code, result.stdout) == (EXIT_UNKNOWN_OUTCOME, "")
    assert "nefia tunnel rotate a again" in result.stderr


def test_the_list_has_columns_only_for_labels_that_are_used(tmp_path: Path) -> None:
    page = LEVEL_4 | {"peers": [PEER | {"group": "staff", "expires_at": "2027-01-01T00:00:00Z"}]}
    with FakeDaemon(tmp_path, tunnel_list=page) as fake:
        lines = run("tunnel", "list", "an", "--expires-within", "1d").stdout.splitlines()
    assert sent(fake) == {"search": "an", "expires_within": "1d", "limit": 1000}
    row = dict(zip(*map(str.split, lines), strict=False))
    assert "OWNER" not in row
    assert (row["GROUP"], row["ALLOWED-IPS"]) == ("staff", "10.0.0.2/32")
    assert "2027-01-01T00:00:00Z" in lines[1]


@pytest.mark.parametrize("command", ["add a", "set a", "defaults"])
@pytest.mark.parametrize(("route", "is_beyond"), [("10.0.0.0/25", False), ("10.5.0.0/16", True)])
def test_a_route_beyond_a_hub_that_is_no_gateway_is_warned_of(
    tmp_path: Path, command: str, route: str, is_beyond: bool
) -> None:
    client = {"client": {"routes": [route]}}
    hub, changed = HUB | {"gateway": False, "defaults": {}}, ADDED | {"peer": PEER | client}
    with FakeDaemon(
        tmp_path,
        tunnel_list={"hub": hub},
        tunnel_add=changed,
        tunnel_set=changed,
        tunnel_defaults={"defaults": client},
    ):
        result = run("tunnel", *command.split(), "--route", route)
    assert (result.exit_code, "wg0 is no gateway" in result.stderr) == (0, is_beyond)

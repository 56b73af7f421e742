"""wg-easy's data is read whole, or refused with its cause."""

import random
import sqlite3
from contextlib import closing

import pytest

from nefia.api.hub.access import described
from nefia.api.hub.tunnels import ClientParams
from nefia.base.errors import InvalidArgument
from nefia.hub import wg_easy
from tests.hub.wg_easy.data import HUB_KEY, WRITERS, Client, company, write_14, write_15

NOW = 1_790_000_000


@pytest.mark.parametrize("version", WRITERS)
def test_all_clients_are_read_without_their_private_keys(tmp_path, version):
    clients = company(NOW)
    server = wg_easy.read(WRITERS[version](tmp_path, clients), tmp_path / "env")
    assert (server.private_key, server.endpoint) == (HUB_KEY, "192.0.2.10:51999")
    assert str(server.addresses[0]) == "10.8.0.1/24"
    assert (server.defaults.routes, server.defaults.dns) == (("10.50.0.0/24",), ())
    for old, new in zip(clients, server.clients, strict=True):
        assert (new.peer.public_key, new.peer.preshared_key) == (old.public_key, old.preshared_key)
        assert (new.peer.disabled, new.peer.expires_at) == (not old.enabled, old.expires or 0)
        assert old.private_key not in repr(new)


@pytest.mark.parametrize(
    ("limits", "rules"),
    [
        (None, "10.50.0.0/24"),
        ([], "10.50.0.0/24"),
        (["0.0.0.0/0"], "0.0.0.0/0"),
        (["10.1.2.3/16"], "10.1.0.0/16"),
        (["10.1.0.0/16:53"], "10.1.0.0/16 (53/tcp, 53/udp)"),
        (["fd00::5:443", "[fd00::6]"], "fd00::5:443/128, fd00::6/128"),
        (["[fd00::/64]:443/udp"], "fd00::/64 (443/udp)"),
    ],
)
def test_limits_become_rules(tmp_path, limits, rules):
    [client] = wg_easy.read(write_15(tmp_path, [Client(2, limits=limits)])).clients
    assert (described(client.limits), client.peer.disabled) == (rules, False)


@pytest.mark.parametrize(
    "client",
    [
        *(Client(2, limits=[it]) for it in ("nas.lan", "10.1.0.1/tcp", "10.1.0.1:0", "fe80::1%a")),
        Client(2, more={"server_allowed_ips": '["192.168.7.0/24"]'}),
        Client(2, more={"expires_at": "01/02/2027"}),
    ],
)
def test_what_cannot_be_expressed_disables_the_client(tmp_path, client):
    [read] = wg_easy.read(write_15(tmp_path, [client])).clients
    assert read.peer.disabled
    assert "it arrives disabled, since" in read.notes[0]


@pytest.mark.parametrize("version", [14, 15])
@pytest.mark.parametrize(
    ("hook", "may_block"),
    [
        ("iptables -I FORWARD -i wg0 -d 192.168.9.0/24 -j REJECT", True),
        ("iptables -A FORWARD -d 10.1.0.5 -j ACCEPT && iptables -P FORWARD DROP", True),
        ("nft add rule inet filter forward ip daddr 10.5.0.0/24 drop", True),
        ("ip route add blackhole 10.5.0.0/24", True),
        ("/etc/wireguard/firewall.sh", True),
        ("iptables-restore < /etc/wireguard/rules", True),
        ("iptables -t nat -A POSTROUTING -o eth1 -j MASQUERADE; ip link set wg0 mtu 1380", False),
        ("", False),
    ],
)
def test_a_hook_that_may_block_disables_the_clients(tmp_path, version, hook, may_block):
    if version == 14:
        server = wg_easy.read(write_14(tmp_path, [Client(2)]), variables=[f"WG_POST_UP={hook}"])
    else:
        server = wg_easy.read(write_15(tmp_path, [Client(2)], f" {hook}"))
    [client] = server.clients
    assert client.peer.disabled == may_block


def test_whatever_is_not_kept_is_named(tmp_path):
    more = {"server_allowed_ips": '["192.168.7.1/24", "::/0"]', "server_endpoint": "a.example:1"}
    clients = [Client(2, limits=["10.1.0.1"], more=more | {"post_up": "true"})]
    file = write_15(tmp_path, clients, " sysctl -w net.ipv4.ip_forward=1", firewall_enabled=0)
    server = wg_easy.read(file, variables=["DISABLE_IPV6=true"])
    assert server.notes[0].endswith("is not run: sysctl -w net.ipv4.ip_forward=1")
    [client] = server.clients
    assert (client.peer.allowed_ips, client.limits) == (("10.8.0.2/32", "192.168.7.0/24"), None)
    for word, note in zip(("route", "a.example", "hooks", "is off"), client.notes, strict=True):
        assert word in note


def test_changes_that_are_only_in_the_write_ahead_log_count(tmp_path):
    with closing(sqlite3.connect(file := write_15(tmp_path, [Client(2)]))) as db:
        db.executescript("PRAGMA journal_mode=WAL; UPDATE clients_table SET enabled = 0")
        assert wg_easy.read(file).clients[0].peer.disabled
        (alone := tmp_path / "alone.db").write_bytes(file.read_bytes())
    assert "wg-easy.db-wal" in wg_easy.read(alone).notes[0]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("form", ["{}={}", "export {}='{}' # ours", '  - "{}={}"', "    {}: {}"])
def test_the_forms_of_variables(tmp_path, form, encoding):
    file, values = write_14(tmp_path, []), {"WG_HOST": "a.example", "WG_PORT": 443, "WG_MTU": 1300}
    lines = [*(form.format(*each) for each in values.items()), "# WG_PORT=1"]
    (tmp_path / "env").write_text("\r\n".join(lines), encoding)
    server = wg_easy.read(file, tmp_path / "env")
    assert server.endpoint == "a.example:443"
    assert server.defaults == ClientParams(("0.0.0.0/0", "::/0"), ("1.1.1.1",), 1300)


@pytest.mark.parametrize(
    ("version", "more", "cause"),
    [
        (14, {"enabled": "no"}, "'Laptop 2': Expected `bool`"),
        (14, {"allowedIPs": []}, "unknown field `allowedIPs`"),
        (14, {"publicKey": Client(3).public_key}, "has the public key of another"),
        (15, {"quota": 1}, "has the column quota"),
        (15, {"pre_shared_key": "short"}, "'Laptop 2' of clients_table.*pre_shared_key"),
    ],
)
def test_one_bad_client_refuses_the_file(tmp_path, version, more, cause):
    with pytest.raises(InvalidArgument, match=cause):
        wg_easy.read(WRITERS[version](tmp_path, [Client(2, more=more), Client(3, more=more)]))


def test_amnezia_is_refused(tmp_path):
    (tmp_path / "wg0.conf").write_text("[Interface]\nJc = 7\n")
    with pytest.raises(InvalidArgument, match="AmneziaWG"):
        wg_easy.read(write_15(tmp_path, [Client(2)]))


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("version", WRITERS)
def test_damage_never_crashes_the_reader_or_shows_a_key(tmp_path, version):
    clients, chance = [Client(2), Client(3, enabled=False)], random.Random(version)
    intact = (file := WRITERS[version](tmp_path, clients)).read_bytes()
    secrets = [HUB_KEY, *(key for it in clients for key in (it.private_key, it.preshared_key))]
    used, errors = [at for at, byte in enumerate(intact) if byte], []
    for at in chance.sample(used, 150):
        file.write_bytes(intact[:at])
        with pytest.raises(InvalidArgument):
            wg_easy.read(file)
        file.write_bytes(intact[:at] + chance.randbytes(1) + intact[at + 1 :])
        try:
            assert len(wg_easy.read(file).clients) == 2
        except InvalidArgument as error:
            errors.append(error.message)
    assert errors
    assert not [each for each in errors for key in secrets if key[:12] in each or key[-12:] in each]

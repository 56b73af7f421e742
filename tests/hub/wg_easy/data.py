"""Writes wg-easy's data, and its clients' files, by the schemas of versions 14 and 15.4."""

import json
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

from attrs import Factory, define

from nefia.tls.tunnel_keys import public_key_of
from tests.state.peers import key

HUB_KEY = key("hub")
HOST, PORT, PREFIX6 = "192.0.2.10", 51999, "fdcc:ad94:bacf:61a4::cafe:"
OFFICE = "10.50.0.1"
DAY = 86_400
NO_HOOKS = dict.fromkeys(("pre_up", "post_up", "pre_down", "post_down"), "")
USUAL_HOOK = (
    "iptables -t nat -A POSTROUTING -s {{ipv4Cidr}} -o {{device}} -j MASQUERADE; "
    "ip6tables -A INPUT -p udp -m udp --dport {{port}} -j ACCEPT; "
    "iptables -A FORWARD -i wg0 -j ACCEPT;"
)
JUNK = dict.fromkeys(("j_c", "j_min", "j_max", "i1", "i2", "i3", "i4", "i5"))
"""AmneziaWG's columns, which every database has from 15.2."""


@define
class Client:
    number: int
    name: str = Factory(lambda self: f"Laptop {self.number}", takes_self=True)
    enabled: bool = True
    expires: int | None = None
    limits: list[str] | None = None
    more: dict = Factory(dict)
    """Fields or columns that replace the usual ones."""

    @property
    def private_key(self) -> str:
        return key(f"client {self.number}")

    @property
    def public_key(self) -> str:
        return public_key_of(self.private_key)

    @property
    def preshared_key(self) -> str:
        return key(f"preshared {self.number}")

    @property
    def address(self) -> str:
        return f"10.8.0.{self.number}"

    @property
    def expiry(self) -> str | None:
        return self.expires and f"{datetime.fromtimestamp(self.expires, UTC):%FT%T}.000Z"

    def is_admitted(self, now: float) -> bool:
        return self.enabled and (self.expires is None or self.expires > now)

    def file(self, version: int) -> str:
        own = f"/32, {PREFIX6}{self.number:x}/128\nMTU = 1420" if version == 15 else "/24"
        return (
            f"[Interface]\nPrivateKey = {self.private_key}\nAddress = {self.address}{own}\n\n"
            f"[Peer]\nPublicKey = {public_key_of(HUB_KEY)}\nPresharedKey = {self.preshared_key}\n"
            f"AllowedIPs = 10.50.0.0/24\nPersistentKeepalive = 0\nEndpoint = {HOST}:{PORT}"
        )


def company(now: int) -> list[Client]:
    """150 clients. Five each are disabled, have expired, end in 8 days, and reach one port."""
    clients = [Client(number, limits=["0.0.0.0/0", "::/0"]) for number in range(2, 152)]
    for first in range(0, 150, 30):
        disabled, expired, ending, limited, namesake = clients[first : first + 5]
        disabled.enabled, expired.expires, ending.expires = False, now - DAY, now + 8 * DAY
        limited.limits, namesake.name = [f"{OFFICE}:443/tcp"], "Jürgen's iPhone"
    return clients


def write_14(directory: Path, clients: list[Client]) -> Path:
    """Also write the file `env`."""
    keys = {"privateKey": HUB_KEY, "publicKey": public_key_of(HUB_KEY)}
    data = {"server": keys | {"address": "10.8.0.1"}, "clients": {}}
    for it in clients:
        uuid = f"00000000-0000-4000-8000-{it.number:012}"
        data["clients"][uuid] = {
            "id": uuid,
            "name": it.name,
            "address": it.address,
            "privateKey": it.private_key,
            "publicKey": it.public_key,
            "preSharedKey": it.preshared_key,
            **dict.fromkeys(("createdAt", "updatedAt"), "2024-09-01T08:00:00.000Z"),
            "expiredAt": it.expiry,
            "enabled": it.enabled,
            **it.more,
        }
    (directory / "env").write_text(
        f"WG_HOST={HOST}\nWG_CONFIG_PORT={PORT}\nWG_ALLOWED_IPS=10.50.0.0/24\nWG_DEFAULT_DNS=\n"
        "WG_ENABLE_EXPIRES_TIME=true\n"
    )
    (path := directory / "wg0.json").write_text(json.dumps(data, indent=2, ensure_ascii=False))
    return path


def write_15(directory: Path, clients: list[Client], hook: str = "", **interface) -> Path:
    hub = {"name": "wg0", "device": "eth0", "port": 51820, "mtu": 1420, "enabled": 1} | JUNK
    hub |= {"private_key": HUB_KEY, "public_key": public_key_of(HUB_KEY), "s1": 128, "h1": "0"}
    hub |= {"ipv4_cidr": "10.8.0.0/24", "ipv6_cidr": f"{PREFIX6}0/112"}
    usual = {"mtu": 1420, "persistent_keepalive": 0, "dns": "[]", "allowed_ips": '["10.50.0.0/24"]'}
    usual = {f"default_{name}": value for name, value in (usual | JUNK).items()}
    tables = {
        "interfaces": [hub | {"firewall_enabled": 1, "routing_table": "auto"} | interface],
        "user_configs": [{"id": "wg0", "host": HOST, "port": PORT} | usual],
        "hooks": [{"id": "wg0"} | NO_HOOKS | {"post_up": USUAL_HOOK + hook}],
        "clients": [*map(_row, clients)],
    }
    (directory / "env").write_text("PORT=51821\nDISABLE_IPV6=false\n")
    with closing(sqlite3.connect(path := directory / "wg-easy.db")) as db, db:
        for name, rows in tables.items():
            db.execute(f"CREATE TABLE {name}_table ({', '.join(rows[0])}, created_at, updated_at)")
            values = ", ".join([*(f":{each}" for each in rows[0]), *["CURRENT_TIMESTAMP"] * 2])
            db.executemany(f"INSERT INTO {name}_table VALUES ({values})", rows)
    return path


def _row(it: Client) -> dict:
    row = {"id": it.number, "user_id": 1, "interface_id": "wg0", "name": it.name} | NO_HOOKS | JUNK
    row |= {"ipv4_address": it.address, "ipv6_address": f"{PREFIX6}{it.number:x}"}
    row |= {"private_key": it.private_key, "public_key": it.public_key}
    row |= {"pre_shared_key": it.preshared_key, "expires_at": it.expiry, "enabled": it.enabled}
    row |= {"allowed_ips": None, "dns": None, "persistent_keepalive": 0, "mtu": 1420}
    row |= {"server_allowed_ips": "[]", "server_endpoint": None}
    return row | {"firewall_ips": None if it.limits is None else json.dumps(it.limits)} | it.more


WRITERS = {14: write_14, 15: write_15}

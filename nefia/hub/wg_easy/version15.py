"""Reads wg-easy.db, as versions 15.0 to 15.4 write it."""

import re
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from ipaddress import IPv4Address, IPv6Address, ip_interface, ip_network
from pathlib import Path

import msgspec
from msgspec import Struct

from nefia.api.hub import tunnels as api
from nefia.api.hub.access import ALL_PORTS, Rule
from nefia.base.text import quoted
from nefia.config.tunnel.client_routes import EVERYTHING
from nefia.hub.wg_easy import nat, server
from nefia.hub.wg_easy.server import Client, Keepalive, Key, Mtu, Port, Server
from nefia.state.tunnels.validation import is_endpoint

_IGNORED = re.compile(r"\w*id|name|\w+_at|private_key|device|enabled|(default_)?(j_\w+|[ish]\d)")
"""The columns that need not be read; the last are AmneziaWG's. Any other may be a restriction."""
_LIMIT = re.compile(r"(?:\[(.+)\]|([^:]+))(?::([0-9]+)(?:/(tcp|udp))?)?")


class _Hooks(Struct):
    pre_up: str
    post_up: str
    pre_down: str
    post_down: str


class _Interface(Struct):
    private_key: Key
    public_key: Key
    port: Port
    ipv4_cidr: str
    ipv6_cidr: str
    mtu: Mtu
    firewall_enabled: bool = False
    routing_table: str = "auto"


class _Defaults(Struct):
    host: str
    port: Port
    default_allowed_ips: str
    default_dns: str
    default_mtu: Mtu
    default_persistent_keepalive: Keepalive


class _Client(_Hooks):
    name: str
    public_key: Key
    pre_shared_key: Key
    ipv4_address: str
    ipv6_address: str
    enabled: bool
    expires_at: str | None
    server_allowed_ips: str
    server_endpoint: str | None
    allowed_ips: str | None
    dns: str | None
    mtu: Mtu
    persistent_keepalive: Keepalive
    firewall_ips: str | None = None


def read(path: Path, environment: Mapping[str, str]) -> Server:
    """Raises ValueError."""
    try:
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro", uri=True)) as db:
            db.execute("BEGIN")  # wg-easy may still be writing.
            if (found := db.execute("PRAGMA integrity_check(1)").fetchone()[0]) != "ok":
                raise ValueError(f"the database is corrupt: {' '.join(found.split())}")
            if path.stat().st_size % db.execute("PRAGMA page_size").fetchone()[0]:
                raise ValueError("the database is cut short")  # SQLite would read zeros.
            is_logged = db.execute("PRAGMA journal_mode").fetchone()[0] == "wal"
            lacks_log = is_logged and not Path(f"{path.resolve()}-wal").stat().st_size
            hub = _only(db, "interfaces_table", _Interface)
            usual = _only(db, "user_configs_table", _Defaults)
            hooks = _only(db, "hooks_table", _Hooks)
            rows = [*_rows(db, "clients_table", _Client)]
    except sqlite3.Error as error:
        raise ValueError(str(error).partition(" with text")[0]) from None  # That may be a key.
    families = 1 if environment.get("DISABLE_IPV6") == "true" else 2
    nets = [ip_network(each, strict=False) for each in (hub.ipv4_cidr, hub.ipv6_cidr)[:families]]
    notes = [*server.hook_notes(msgspec.structs.asdict(hooks))]
    if lacks_log:
        notes.append("If wg-easy has a wg-easy.db-wal, copy it too: it holds the newest changes.")
    if hub.routing_table != "auto":
        notes.append(f"The routing table {quoted(hub.routing_table)} is not kept.")
    if environment.get("EXPERIMENTAL_AWG") == "true":
        notes.append("If the clients use AmneziaWG, they cannot connect without new files.")
    routes = _list(usual.default_allowed_ips)
    dns = _list(usual.default_dns)
    clients = [_client(row, hub, usual, families) for row in rows]
    server.disable_if_blocking(clients, (hooks.pre_up, hooks.post_up))
    return Server(
        private_key=hub.private_key,
        public_key=hub.public_key,
        addresses=[ip_interface(f"{net.network_address + 1}/{net.prefixlen}") for net in nets],
        host=usual.host,
        port=usual.port,
        has_nat=nat.translates((hooks.pre_up, hooks.post_up)),
        mtu=hub.mtu,
        defaults=server.settings(
            routes, dns, usual.default_mtu, usual.default_persistent_keepalive
        ),
        clients=clients,
        notes=[*notes, "wg-easy's accounts and one-time links are not kept."],
        has_firewall=hub.firewall_enabled,
    )


def _rows[S: Struct](db: sqlite3.Connection, table: str, kind: type[S]) -> Iterator[S]:
    query = "SELECT name FROM sqlite_master WHERE type = 'table' AND name = ?"
    if not db.execute(query, [table]).fetchone():
        raise ValueError(f"it has no {table}")
    cursor = db.execute(f"SELECT * FROM {table}")
    columns = [each[0] for each in cursor.description]
    for name in columns:
        if name not in kind.__struct_fields__ and not _IGNORED.fullmatch(name):
            raise ValueError(f"{table} has the column {name}, which 15.0 to 15.4 do not have")
    for row in (dict(zip(columns, values, strict=True)) for values in cursor):
        try:
            yield msgspec.convert(row, kind, strict=False)
        except ValueError as error:
            raise ValueError(f"in {row.get('name', 'wg0')!r} of {table}: {error}") from None


def _only[S: Struct](db: sqlite3.Connection, table: str, kind: type[S]) -> S:
    if len(rows := [*_rows(db, table, kind)]) != 1:
        raise ValueError(f"{table} has {len(rows)} rows instead of one")
    return rows[0]


def _list(text: str | None) -> list[str]:
    return server.words(msgspec.json.decode(text or "[]", type=list[str]))


def _client(row: _Client, hub: _Interface, usual: _Defaults, families: int) -> Client:
    """Convert a client's row. `families` is 1 for IPv4 alone, and 2 with IPv6."""
    own = (f"{IPv4Address(row.ipv4_address)}/32", f"{IPv6Address(row.ipv6_address)}/128")
    behind = [each for each in server.networks(_list(row.server_allowed_ips)) if each not in own]
    networks = (*own[:families], *(each for each in behind if each not in EVERYTHING))
    peer = api.ImportedPeer(row.name, row.public_key, networks, row.pre_shared_key)
    peer.disabled = not row.enabled
    client = Client(peer)
    client.expire_at(row.expires_at)
    if any(each in EVERYTHING for each in behind):
        client.notes.append("the default route through it is not kept")
    if is_endpoint(endpoint := (row.server_endpoint or "").lower()):
        peer.endpoint = endpoint
    elif endpoint:
        client.notes.append(f"the hub does not call it at {quoted(endpoint)}, which is no IP:PORT")
    if row.pre_up or row.post_up or row.pre_down or row.post_down:
        client.notes.append("its hooks stay in its present file, but a new one will lack them")
    routes = _list(row.allowed_ips or usual.default_allowed_ips)
    dns = _list(row.dns or usual.default_dns)
    limits = _list(row.firewall_ips)
    try:
        peer.client = server.settings(routes, dns, row.mtu, row.persistent_keepalive)
    except ValueError as error:
        client.notes.append(f"its routes and DNS are not kept, since {error}")
    if hub.firewall_enabled:
        _limit(client, limits or routes, families)
        if behind:
            client.disable("wg-easy's firewall blocks the networks behind it, and no rule can")
    elif limits:
        client.notes.append("its limits are not kept, since wg-easy's firewall is off")
    return client


def _limit(client: Client, entries: list[str], families: int) -> None:
    rules: list[Rule] = []
    for entry in entries:
        try:
            rules += _rules(entry)
        except ValueError:
            client.disable(f"no access rule can express its limit {quoted(entry)}")
    if not all(Rule(each) in rules for each in EVERYTHING[:families]):
        client.limits = tuple(sorted({*rules}, key=lambda rule: (rule.to, rule.ports or "")))


def _rules(entry: str) -> list[Rule]:
    """Translate `10.1.0.0/16`, `10.1.0.5:443/tcp` or `[fd00::5]:53`. Raises ValueError."""
    address = entry
    port = None
    protocol = None
    if found := _LIMIT.fullmatch(entry):
        in_brackets, bare, port, protocol = found.groups()
        address = in_brackets or bare
    [to] = server.networks([address])
    if "%" in to or (port and not 0 < int(port) <= ALL_PORTS[1]):
        raise ValueError(entry)
    if not port:
        return [Rule(to)]
    protocols = [protocol] if protocol else ["tcp", "udp"]
    return [Rule(to, f"{int(port)}/{each}") for each in protocols]

"""Reads wg0.json, and the variables that hold the rest of version 14's settings.

An unknown field is refused, since it may be a fork's restriction.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface

import msgspec
from msgspec import Struct

from nefia.api import tunnels as api
from nefia.base.errors import InvalidArgument
from nefia.hub.wg_easy.nat import translates
from nefia.hub.wg_easy.server import Client, Keepalive, Key, Mtu, Port, Server, hook_notes, settings

HOOKS = ("WG_PRE_UP", "WG_POST_UP", "WG_PRE_DOWN", "WG_POST_DOWN")


class _Object(Struct, rename="camel", forbid_unknown_fields=True):
    pass


class _Server(_Object):
    private_key: Key
    public_key: Key
    address: str


class _Client(_Object):
    name: str
    address: str
    public_key: Key
    enabled: bool = False
    pre_shared_key: Key | None = None
    expired_at: str | None = None
    id: object = None
    private_key: object = None
    created_at: object = None
    updated_at: object = None
    one_time_link: object = None
    one_time_link_expires_at: object = None


class _File(_Object):
    server: _Server
    clients: dict[str, dict[str, object]]


class _Variables(Struct, rename=lambda name: f"WG_{name.upper()}"):
    host: str = ""
    port: Port = 51820
    config_port: Port | None = None
    mtu: Mtu | None = None
    persistent_keepalive: Keepalive = 0
    allowed_ips: str = "0.0.0.0/0, ::/0"
    enable_expires_time: str = ""


def read(text: str, environment: Mapping[str, str]) -> Server:
    """Raises ValueError about the file, and InvalidArgument about the variables."""
    file = msgspec.json.decode(text, type=_File)
    try:
        given = {name: value for name, value in environment.items() if value}
        env = msgspec.convert(given, _Variables, strict=False)
        dns = environment.get("WG_DEFAULT_DNS", "1.1.1.1")  # Only this one may be empty.
        defaults = settings([env.allowed_ips], [dns], env.mtu, env.persistent_keepalive)
    except ValueError as error:
        hint = "give the values that wg-easy runs with: docker exec wg-easy env"
        raise InvalidArgument(f"a WG_ variable is wrong: {error}", hint=hint) from None
    hooks = {name: environment.get(name, "") for name in HOOKS}
    notes = [*hook_notes(hooks)]
    if not any(name.startswith("WG_") for name in environment):
        defaults = api.ClientParams()
        notes.append("Routes, DNS and hooks are unknown without the WG_ variables; see --env.")
    clients = [_client(each, defaults) for each in file.clients.values()]
    if env.host and env.enable_expires_time != "true" and any(c.peer.expires_at for c in clients):
        notes.append("Expiries apply, though wg-easy ignored them without WG_ENABLE_EXPIRES_TIME.")
    return Server(
        private_key=file.server.private_key,
        public_key=file.server.public_key,
        addresses=[IPv4Interface(f"{file.server.address}/24")],
        host=env.host,
        port=env.config_port or env.port,
        defaults=defaults,
        # Without WG_POST_UP, wg-easy runs a hook of its own, which masquerades.
        has_nat=not hooks["WG_POST_UP"] or translates((hooks["WG_PRE_UP"], hooks["WG_POST_UP"])),
        clients=clients,
        notes=notes,
    )


def _client(fields: dict[str, object], defaults: api.ClientParams) -> Client:
    try:
        of = msgspec.convert(fields, _Client)
        address = f"{IPv4Address(of.address)}/32"
    except ValueError as error:
        raise ValueError(f"in the client {fields.get('name')!r}: {error}") from None
    peer = api.ImportedPeer(of.name, of.public_key, (address,), of.pre_shared_key or "")
    peer.disabled, peer.client = not of.enabled, defaults
    (client := Client(peer)).expire_at(of.expired_at)
    return client

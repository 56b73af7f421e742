"""Reads wg0.json, and the variables that hold the rest of version 14's settings.

An unknown field is refused, since it may be a fork's restriction.
"""

from collections.abc import Mapping
from ipaddress import IPv4Interface, ip_network

import msgspec
from msgspec import Struct

from nefia.api.hub import tunnels as api
from nefia.base.errors import InvalidArgument
from nefia.base.text import format_address, parse_address, quoted
from nefia.config.tunnel.client_routes import EVERYTHING
from nefia.hub.wg_easy.environment import ASK_THE_CONTAINER, HOOKS, require_values
from nefia.hub.wg_easy.nat import translates
from nefia.hub.wg_easy.server import (
    Client,
    Keepalive,
    Key,
    Mtu,
    Port,
    Server,
    disable_if_blocking,
    hook_notes,
    networks,
    settings,
)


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

    def __post_init__(self) -> None:
        try:
            parse_address(format_address(self.host.strip("[]") or "localhost", self.port))
        except ValueError:
            raise ValueError(f"WG_HOST is {quoted(self.host)}, which is no host name") from None


def read(text: str, environment: Mapping[str, str]) -> Server:
    """Raises ValueError about the file, and InvalidArgument about the variables."""
    file = msgspec.json.decode(text, type=_File)
    require_values(environment, (*_Variables.__struct_encode_fields__, "WG_DEFAULT_DNS"))
    try:
        given = {name: value for name, value in environment.items() if value}
        env = msgspec.convert(given, _Variables, strict=False)
        dns = environment.get("WG_DEFAULT_DNS", "1.1.1.1")  # Only this one may be empty.
        defaults = settings([env.allowed_ips], [dns], env.mtu, env.persistent_keepalive)
    except ValueError as error:
        raise InvalidArgument(f"a WG_ variable is wrong: {error}", hint=ASK_THE_CONTAINER) from None
    hooks = {name: environment.get(name, "") for name in HOOKS}
    notes = [*hook_notes(hooks)]
    if not any(name.startswith("WG_") for name in environment):
        defaults = api.ClientParams()
        notes.append("Routes, DNS and hooks are unknown without the WG_ variables; see --env.")
    address = IPv4Interface(f"{file.server.address}/24")
    clients = [_client(id_, each, address, defaults) for id_, each in file.clients.items()]
    up_hooks = hooks["WG_PRE_UP"], hooks["WG_POST_UP"]
    disable_if_blocking(clients, up_hooks)
    if env.host and env.enable_expires_time != "true" and any(c.peer.expires_at for c in clients):
        notes.append("Expiries apply, though wg-easy ignored them without WG_ENABLE_EXPIRES_TIME.")
    return Server(
        private_key=file.server.private_key,
        public_key=file.server.public_key,
        addresses=[address],
        host=env.host,
        port=env.config_port or env.port,
        defaults=defaults,
        # Without WG_POST_UP, wg-easy runs a hook of its own, which masquerades.
        has_nat=not hooks["WG_POST_UP"] or translates(up_hooks),
        clients=clients,
        notes=notes,
    )


def _client(
    id_: str, fields: dict[str, object], hub: IPv4Interface, defaults: api.ClientParams
) -> Client:
    # wg-easy takes an empty text for none.
    unset = {name: None for name in ("preSharedKey", "expiredAt") if fields.get(name) == ""}
    try:
        of = msgspec.convert(fields | unset, _Client)
        allowed = _allowed_ips(of.address, hub)
    except ValueError as error:
        raise ValueError(f"in the client {fields.get('name') or id_!r}: {error}") from None
    kept = tuple(each for each in allowed if each not in EVERYTHING)
    peer = api.ImportedPeer(of.name, of.public_key, kept, of.pre_shared_key or "")
    peer.disabled = not of.enabled
    peer.client = defaults
    client = Client(peer)
    client.expire_at(of.expired_at)
    if len(kept) < len(allowed):
        client.notes.append("the default route through it is not kept")
    return client


def _allowed_ips(address: str, hub: IPv4Interface) -> list[str]:
    """Read the line that wg-easy makes of `address`. The client's own address comes first.

    wg-easy writes `AllowedIPs = ADDRESS/32` without a check. So people route a network to a client
    by writing it before the address, or after it with a `#` that hides the `/32`.
    """
    line = f"{address.strip()}/32".partition("#")[0]
    try:
        found = networks([line])
    except ValueError:
        found = ()
    if not found:
        raise ValueError(
            f"its address {quoted(address)} is no list of networks that ends with a bare address"
        )
    return sorted(found, key=lambda each: ip_network(each)[0] not in hub.network)

"""Makes a client's configuration for wg-quick(8) and the apps."""

from collections.abc import Iterator
from ipaddress import ip_network
from typing import Any, Protocol

from attrs import frozen

from nefia.api.hub.tunnels import Client, Hub, Peer
from nefia.base.errors import InvalidArgument, InvalidConfiguration
from nefia.base.text import format_address, parse_address
from nefia.config.tunnel.client_routes import EVERYTHING, is_private, is_within, routes_for

KEEPALIVE_SECONDS = 25
"""The interval that wg(8) recommends. A new hub reaches a client only while its NAT mapping
lasts.
"""
MIN_IPV6_MTU = 1280


class Settings(Protocol):
    """A client's settings in a request, an answer or the state. None means not set."""

    @property
    def routes(self) -> tuple[str, ...] | None: ...
    @property
    def dns(self) -> tuple[str, ...] | None: ...
    @property
    def mtu(self) -> int | None: ...
    @property
    def keepalive(self) -> int | None: ...


@frozen
class ClientFile:
    """The values of a client's file, besides its keys and addresses."""

    hub: Hub
    routes: tuple[str, ...]
    """All networks that it reaches through the hub."""
    dns: tuple[str, ...]
    mtu: int | None
    """None for that of the hub."""
    keepalive: int

    @classmethod
    def of(cls, hub: Hub, *own: Settings | None, group: str | None = None) -> ClientFile:
        """Take each setting from the first of `own` that has it, or else from the defaults."""
        of_group = Client(dns=hub.group_dns.get(group or ""))
        layers = [each for each in (*own, of_group, hub.defaults.client) if each]

        def first(name: str, otherwise: Any) -> Any:
            values = (getattr(each, name) for each in layers)
            return next((value for value in values if value is not None), otherwise)

        return cls(
            hub,
            routes=routes_for(hub, first("routes", ()), first("dns", ())),
            dns=first("dns", ()),
            mtu=first("mtu", None),
            keepalive=first("keepalive", KEEPALIVE_SECONDS),
        )

    @property
    def is_full_tunnel(self) -> bool:
        return self.routes == EVERYTHING

    def tunnelled_name_servers(self) -> list[str]:
        """Return the name servers that the client asks through the hub."""
        return [each for each in self.dns if is_within(each, self.routes)]

    def check(self) -> None:
        """Raise InvalidArgument if a client could not start with these settings."""
        ipv6 = next((network for network in self.routes if ":" in network), None)
        if ipv6 and self.mtu and self.mtu < MIN_IPV6_MTU:
            raise InvalidArgument(
                f"the route to {ipv6} needs an MTU of at least {MIN_IPV6_MTU}, not {self.mtu}",
                hint="give a larger --mtu",
            )

    def warnings(self) -> Iterator[str]:
        """Yield what an administrator should know before this file is handed out."""
        hub = self.hub
        if hub.endpoint and hub.portal_host and not is_private(hub.portal_host):
            host, port = parse_address(hub.endpoint)
            if is_private(host):
                public = format_address(hub.portal_host, port)
                yield (
                    f"Devices dial the private address {host}, so they cannot connect from "
                    f'outside. In nefia.yaml, give {hub.service} the line endpoint: "{public}", '
                    "and run nefia config push."
                )
        if all(is_within(route, hub.networks) for route in self.routes):
            yield (
                "The file has no route beyond the tunnel's own network. For your other networks, "
                "run nefia tunnel defaults --route NETWORKS."
            )
        elif hub.gateway is False:
            yield (
                f"{hub.service} is no gateway, so the client reaches nothing beyond the hub "
                f"unless you route for it. Run nefia tunnel gateway {hub.service}"
            )

    def text(self, peer: Peer, private_key: str = "", preshared_key: str = "") -> str:
        """Return the file. It has placeholders for the peer's secret keys that are not given."""
        behind = _behind(peer)
        tunnel = self.hub.networks
        routes = [each for each in self.routes if each in tunnel or not is_within(each, behind)]
        mtu = self.mtu or self.hub.mtu
        if mtu and any(":" in each for each in (*routes, *own_addresses(peer))):
            mtu = max(mtu, MIN_IPV6_MTU)  # The two may have been set, and checked, separately.
        own = {
            "PrivateKey": private_key or "<its own>",
            "Address": ", ".join(own_addresses(peer)),
            "DNS": ", ".join(self.dns),
            "MTU": mtu,
        }
        of_hub = {
            "PublicKey": self.hub.public_key,
            "PresharedKey": preshared_key or ("<as before>" if peer.has_preshared_key else ""),
            "Endpoint": self.hub.endpoint,
            "AllowedIPs": ", ".join(routes),
            "PersistentKeepalive": self.keepalive,
        }
        return "\n".join(
            f"[{title}]\n" + "".join(f"{key} = {value}\n" for key, value in values.items() if value)
            for title, values in (("Interface", own), ("Peer", of_hub))
        )


def require_reachable(hub: Hub) -> None:
    """Raise InvalidConfiguration unless a file can name the hub's endpoint and key."""
    if not hub.endpoint:
        hint = 'write endpoint: "host:port" into the service in nefia.yaml, and reload'
        raise InvalidConfiguration(f"the endpoint of {hub.service} is not known", hint=hint)
    if not hub.public_key:
        hint = "write the PrivateKey into its file; if a hook sets it, start the tunnel"
        raise InvalidConfiguration(f"the public_key of {hub.service} is not known", hint=hint)


def _behind(peer: Peer) -> list[str]:
    """Return the peer's addresses and the networks behind it, such as a branch office's LAN.

    If the peer routed such a network into the tunnel, it could no longer reach that network.
    """
    return [each for each in peer.allowed_ips if each not in EVERYTHING]


def own_addresses(peer: Peer) -> list[str]:
    """Return the peer's single addresses, without the networks behind it."""
    return [each for each in peer.allowed_ips if ip_network(each).num_addresses == 1]

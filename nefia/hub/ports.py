"""Finds out whether another program has the port of a tunnel or of the portal.

It binds the port for an instant, and neither listens nor sends.
"""

import errno
import re
import socket

from nefia.base.text import ip_of, parse_address
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.link.device import link_exists

_IP_FREEBIND = 15
_SETS_PORT = re.compile(r"wg set (?P<link>\S+) listen-port (?P<port>[0-9]{1,5})( *\|\| *(true|:))?")


def is_taken(kind: socket.SocketKind, port: int, host: str = "") -> bool:
    """`host` is an IP address, which this machine need not have yet, or "" for all."""
    for ip in (host,) if host else ("0.0.0.0", "::"):
        try:
            with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, kind) as probe:
                probe.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
                if kind == socket.SOCK_STREAM:  # As for the portal, only a listener is in the way.
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if ":" in ip:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind((ip, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return True
    return False


def why_taken(service: str, kind: socket.SocketKind, port: int) -> str:
    protocol, option = ("UDP", "u") if kind == socket.SOCK_DGRAM else ("TCP", "t")
    return (
        f"another program has {protocol} port {port}, which {service} needs "
        f"(ss -{option}anp sport = {port} names it)"
    )


def port_after_hooks(file: TunnelFile, interface: str) -> int | None:
    """Return the port that PostUp asks for, if a line says so plainly."""
    lines = [hook for hook in file.post_up if "listen-port" in hook]
    found = _SETS_PORT.fullmatch(lines[-1].strip()) if lines else None
    return int(found["port"]) if found and found["link"] in ("%i", interface) else None


def require_after_hooks(file: TunnelFile, interface: str, found: int) -> None:
    """A hook may hide that it has not got its port. Raises OSError."""
    if wrong := why_wrong(port_after_hooks(file, interface), found):
        raise OSError(wrong)
    if file.listen_port and not found:
        raise OSError("its hooks have left it without a UDP port")


def require_free(service: str, port: int | None) -> None:
    """wireguard-go would come up on a random port instead. Raises OSError."""
    if port and is_taken(socket.SOCK_DGRAM, port):
        raise OSError(why_taken(service, socket.SOCK_DGRAM, port))


def why_wrong(wanted: int | None, found: int | None) -> str:
    """Return a clause if a link lacks the port that was asked for, or ""."""
    if not wanted or found in (None, wanted):
        return ""
    return f"it should listen on UDP port {wanted}, but has {f'port {found}' if found else 'none'}"


def why_tunnel_cannot_listen(config: WireguardConfig, file: TunnelFile | None) -> str:
    if file is None or link_exists(config.interface):  # A stray link has its own warning.
        return ""
    for port in (file.listen_port, port_after_hooks(file, config.interface)):
        if port and is_taken(socket.SOCK_DGRAM, port):
            return why_taken(config.name, socket.SOCK_DGRAM, port)
    return ""


def why_portal_cannot_listen(config: PortalConfig) -> str:
    if config.socket_path:
        return ""
    host, own = parse_address(config.listen) if config.listen else ("", config.port)
    if host == "localhost":
        host = "127.0.0.1"
    elif host and not ip_of(host):
        return ""  # No name server is waited for.
    for port in (own, config.acme.port) if config.acme else (own,):
        if is_taken(socket.SOCK_STREAM, port, host):
            return why_taken(config.name, socket.SOCK_STREAM, port)
    return ""

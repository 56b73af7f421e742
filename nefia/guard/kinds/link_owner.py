"""Decides whether a link with a tunnel's name is nefia's to delete.

The name proves nothing: `wg0` may be the administrator's way into the machine. So nefia marks each
link that it makes. The mark is on the link itself, because a killed container loses its files.

Everything here may wait for the kernel's network lock, or for a disk.
"""

from binascii import a2b_base64
from collections.abc import Callable
from contextlib import closing
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from nefia.config.tunnel.wg_quick import TunnelFile, read_tunnel_file
from nefia.linux import wireguard
from nefia.linux.netlink import NETLINK_ROUTE, Link, Netlink

MARK = "nefia"
"""The alias of nefia's links, which `ip link` shows."""
IN_KERNEL, IN_USERSPACE = "wireguard", "tun"
"""The kinds of link that a tunnel can have."""


class OwnerUnknown(OSError):
    """The link has a key, but the tunnel's file cannot say whether it is the hub's."""


def is_foreign(index: int, read_file: Callable[[], TunnelFile]) -> bool:
    """Return True if the link exists and has to stay. Raises OSError if that cannot be told.

    `read_file` reads the tunnel's file. It is called only for a link that has a key and no mark.
    """
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        link = netlink.describe_link(index)
        if link is None or link.alias == MARK:
            return False
        if link.kind not in (IN_KERNEL, IN_USERSPACE):
            return True
        addresses = {at.ip for at_index, at in netlink.addresses() if at_index == index}
    has_address = any(not (ip.version == 6 and ip.is_link_local) for ip in addresses)
    identity = _identity_of(link)
    if identity is None:
        # A tun device that is up belongs to a running program, whose key cannot be seen from here.
        return has_address or link.is_up
    if not any(identity.private_key):
        # Without an address either, it is from a start that was cut short, and serves nobody.
        return has_address
    # A link with the hub's key would be a second owner. It is from `wg-quick up`, or from a release
    # that did not mark its links.
    file = read_file()
    if _hook_sets_key(file):
        is_hub = _has_hubs_port(identity, file) and _has_hubs_addresses(addresses, file)
    else:
        is_hub = _has_hubs_key(identity, file)
    return not is_hub


def why_foreign(interface: str, read_file: Callable[[], TunnelFile]) -> str:
    """Return a clause if somebody else's link has the tunnel's name, or "". Raises OSError."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        index = netlink.find_link(interface)
    return "" if index is None or not is_foreign(index, read_file) else name_is_taken(interface)


def name_is_taken(interface: str) -> str:
    return f"this machine has a {interface} of its own, which nefia leaves alone"


def hub_in(path: Path) -> TunnelFile:
    """Read a tunnel's file. Raises OSError, which is OwnerUnknown if it is lost or wrong."""
    try:
        return read_tunnel_file(path)
    except FileNotFoundError, ValueError:
        raise OwnerUnknown(f"{path} is missing or has a mistake") from None


def _identity_of(link: Link) -> wireguard.Identity | None:
    if link.kind == IN_KERNEL:
        return wireguard.in_kernel(link.number)
    return wireguard.in_userspace(link.names[0])


def _hook_sets_key(file: TunnelFile) -> bool:
    """Tell whether a hook sets the key. The link is then recognized by its port and addresses."""
    return not file.private_key or any("private-key" in hook for hook in file.post_up)


def _has_hubs_port(identity: wireguard.Identity, file: TunnelFile) -> bool:
    """Any port matches if the file names none, or if a hook sets it."""
    hook_sets_port = any("listen-port" in hook for hook in (*file.pre_up, *file.post_up))
    return hook_sets_port or file.listen_port in (None, identity.port)


def _has_hubs_addresses(addresses: set[IPv4Address | IPv6Address], file: TunnelFile) -> bool:
    """The link must have every address of the file. A file without addresses matches no link."""
    in_file = {each.ip for each in file.addresses}
    return bool(in_file) and in_file <= addresses


def _has_hubs_key(identity: wireguard.Identity, file: TunnelFile) -> bool:
    keys = (file.private_key, *file.former_keys)
    return any(_clamped(a2b_base64(key)) == _clamped(identity.private_key) for key in keys)


def _clamped(key: bytes) -> bytes:
    """WireGuard sets five bits of a private key when it takes the key (RFC 7748, section 5)."""
    return bytes([key[0] & 0xF8, *key[1:-1], key[-1] & 0x7F | 0x40])

"""Finds out whether a link can have an address of an IP version, without taking a real address."""

import fcntl
import os
import socket
import struct
from contextlib import closing
from pathlib import Path

from nefia.linux.netlink import NETLINK_ROUTE, Address, Netlink, add_address, packed

IPV6_SETTINGS = Path("/proc/sys/net/ipv6/conf")
NEW_LINKS = "default"
"""Stands for the links that do not exist yet, in place of a link's name."""
SCRATCH_NAME = "nefia-try%d"
"""The kernel puts in the first free number."""
SCRATCH_ADDRESSES = {4: "203.0.113.255", 6: "2001:db8:ffff:ffff:ffff:ffff:ffff:ffff"}
"""The last addresses of networks for documentation (RFC 5737, RFC 3849), which no host has."""

_LIFETIME_SECONDS = 10
_TUN = "/dev/net/tun"
_TUNSETIFF = 0x400454CA
_IFF_TUN = 1
_INTERFACE_REQUEST = struct.Struct("16sH22x")


def why_no_ipv6(link: str) -> str:
    """Return the setting that keeps a link, or `NEW_LINKS`, from having IPv6, or ""."""
    try:
        is_disabled = int((IPV6_SETTINGS / link / "disable_ipv6").read_text()) != 0
    except FileNotFoundError:
        if IPV6_SETTINGS.exists():
            return f"{link} has no IPv6, which needs an MTU of at least 1280"
        return "the kernel has no IPv6; see whether it was booted with ipv6.disable=1"
    if not is_disabled:
        return ""
    sysctl = f"net.ipv6.conf.{link.replace('.', '/')}.disable_ipv6"
    return f"{sysctl} is 1; set it to 0, also in /etc/sysctl.d"


def why_new_link_refuses(version: int) -> str:
    """Return why a new link would get no address of this IP version, or "". Blocks.

    It tries that on a scratch link, which stays down. The kernel deletes the link when its file is
    closed, so not even a crash leaves it behind. A process that may not make such a link, as in
    some containers, can only read the settings.
    """
    by_settings = why_no_ipv6(NEW_LINKS) if version == 6 else ""
    try:
        refusal = _refusal_on_scratch_link(version)
    except OSError:
        return by_settings
    return refusal and (by_settings or refusal)


def _refusal_on_scratch_link(version: int) -> str:
    """Return the kernel's error about the address, or "". Raises OSError without a link."""
    ip = packed(SCRATCH_ADDRESSES[version])
    file = os.open(_TUN, os.O_RDWR | os.O_CLOEXEC)
    try:
        asked = _INTERFACE_REQUEST.pack(SCRATCH_NAME.encode(), _IFF_TUN)
        name, _ = _INTERFACE_REQUEST.unpack(fcntl.ioctl(file, _TUNSETIFF, asked))
        link = socket.if_nametoindex(name.rstrip(b"\0").decode())
        address = Address(ip, 8 * len(ip), link, _LIFETIME_SECONDS)
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            try:
                netlink.request(add_address(address, prefix_route=False))
            except OSError as error:
                return f"the kernel answers: {error.strerror}"
        return ""
    finally:
        os.close(file)

"""Finds out whether another name server has port 53 at the hub's address, or would take it.

A server on the wildcard address is in the way at once. BIND's default is harder to see: it binds
each address by itself, whenever one appears. So a standby has the port free until it takes over.
Such a standby is found by a *trial*, in which a link of its own has the hub's address for a moment.
"""

import fcntl
import math
import socket
import struct
from contextlib import suppress

from nefia.base.clock import NodeClock, sleep
from nefia.base.execute import execute
from nefia.hub import ports
from nefia.hub.dns.messages import DNS_PORT
from nefia.linux.netlink import named_addresses

TRIAL_SECONDS = 1.0
"""BIND and dnsmasq hear of a new address from the kernel, and bind it within milliseconds."""
AFTER_PASS_SECONDS = 600.0
AFTER_FAILURE_SECONDS = 20.0
"""How long the result of a trial is kept."""

_TUNSETIFF = 0x400454CA
_IFF_TUN = 1
_INTERFACE_REQUEST = struct.Struct("16sH22x")
_REMEDY = (
    "(ss -tulnp sport = 53 names it); keep it to its own addresses, with listen-on in BIND, or "
    "with bind-interfaces and listen-address in dnsmasq or Pi-hole"
)
TAKES_NEW_ADDRESSES = f"another program takes port 53 on each new address {_REMEDY}"


def why_taken(address: str) -> str:
    """Return a clause with the remedy, or "". The machine need not have the address yet."""
    if _is_taken(address):
        return f"another program has port 53 at {address} {_REMEDY}"
    return ""


def _is_taken(address: str) -> bool:
    kinds = socket.SOCK_DGRAM, socket.SOCK_STREAM
    return any(ports.is_taken(kind, DNS_PORT, address) for kind in kinds)


class Trials:
    """Tries one address, and only on a machine that runs a name server for others."""

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._has_failed = False
        self._valid_until = -math.inf

    async def would_be_taken(self, address: str) -> bool:
        if not _has_name_server():
            self._valid_until = -math.inf
            return False
        if self._clock.now() >= self._valid_until:
            self._has_failed = await _try(self._clock, address)
            seconds = AFTER_FAILURE_SECONDS if self._has_failed else AFTER_PASS_SECONDS
            self._valid_until = self._clock.now() + seconds
        return self._has_failed


def _has_name_server() -> bool:
    """systemd-resolved has only loopback addresses."""
    with suppress(OSError):
        own = (address.ip for _, _, address in named_addresses())
        return any(_is_taken(str(ip)) for ip in own if not (ip.is_loopback or ip.is_link_local))
    return False


async def _try(clock: NodeClock, address: str) -> bool:
    """The kernel deletes the link with its file descriptor, also after a crash."""
    with suppress(OSError), open("/dev/net/tun", "rb", buffering=0) as tun:  # noqa: ASYNC230
        made = fcntl.ioctl(tun, _TUNSETIFF, _INTERFACE_REQUEST.pack(b"nefia-dns%d", _IFF_TUN))
        link = _INTERFACE_REQUEST.unpack(made)[0].rstrip(b"\0").decode()
        await execute(("ip", "-batch", "-"), f"link set {link} up\naddr add {address} dev {link}\n")
        await sleep(clock, TRIAL_SECONDS)
        return _is_taken(address)
    return False

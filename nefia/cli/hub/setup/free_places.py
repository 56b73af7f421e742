"""Finds a network, a name and a port for a new hub's tunnel that this machine does not use yet."""

import os
import socket
from collections.abc import Iterable
from ipaddress import ip_interface, ip_network
from itertools import count
from pathlib import Path

from nefia.cli.hub.new_tunnel import DEFAULT_ADDRESSES
from nefia.cli.setup import network
from nefia.config.tunnel.wg_quick import Interface
lazy from nefia.hub.link.device import link_exists
lazy from nefia.hub.ports import is_taken


def hub_address_outside(routes: Iterable[str]) -> Interface | None:
    """Choose the hub's address if the usual network is a part of the office's, such as 10.0.0.0/8.

    The office may use that part elsewhere, although this machine has no address in it.
    """
    candidates = [ip_interface(each) for each in DEFAULT_ADDRESSES]
    usual = candidates[0].network
    routed = [it for it in map(ip_network, routes) if it.prefixlen > 0]
    wider = [it for it in routed if it.prefixlen < usual.prefixlen]
    if not any(each.overlaps(usual) for each in wider):
        return None
    taken = [*routed, *(each.network for each in network.own_addresses())]
    return next((it for it in candidates if not any(map(it.network.overlaps, taken))), None)


def is_free_name(name: str, directory: Path) -> bool:
    """A tunnel of the machine's own has a link, or a file in `directory` while it is down."""
    return not (os.path.lexists(directory / f"{name}.conf") or link_exists(name))


def free_tunnel_name(directory: Path) -> str:
    names = (f"wg{number}" for number in count())
    return next(each for each in names if is_free_name(each, directory))


def is_free_port(port: int) -> bool:
    return not is_taken(socket.SOCK_DGRAM, port)


def free_udp_port(first: int) -> int:
    return next(filter(is_free_port, count(first)))

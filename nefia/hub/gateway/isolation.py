"""Keeps a machine from routing between its other links, once nefia has turned forwarding on.

Forwarding is a switch for all links. Suppose that a hub has `eth0` in the office and `eth1` in a
guest network: a guest could then reach the office without a key. Where the switch was off, the
machine routed nothing, so nefia records the links of that moment and drops what would pass between
them:

    table inet nefia_isolation/ipv4 {
        chain to_recorded {
            oifname "eth0" counter drop
            oifname "eth1" counter drop
        }
        chain forward {
            type filter hook forward priority filter; policy accept;
            meta nfproto != ipv4 accept
            ct status dnat accept
            iifname "eth0" oifname != "eth0" jump to_recorded
            iifname "eth1" oifname != "eth1" jump to_recorded
        }
    }

Whoever makes a link later, as Docker does, expects forwarding and brings rules of its own. DNAT is
somebody's explicit wish too, as for a node port of k3s. A packet may leave by the link that it came
from, since with br_netfilter the frames within a bridge pass this hook.

A container cannot set the switch, so scripts/prepare-host does that on its host. It also loads
such a table at each boot, which the daemon replaces with its own when it starts.

Like the switch, the record and the table stay until a reboot. All functions block.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from nefia.base.atomic_files import write_atomically
from nefia.guard.kinds.link_owner import MARK
from nefia.hub.access.expressions import JUMP, decide
from nefia.hub.gateway.records import forwarding_record
from nefia.hub.link import forwarding, matches
from nefia.linux import nftables as nft
from nefia.linux.netlink import NETLINK_ROUTE, Netlink

PREFIX = "nefia_isolation/"
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
SETTINGS = Path("/etc")
"""Has sysctl.conf and sysctl.d."""
PREPARED = "sysctl.d/90-nefia.conf"
"""What scripts/prepare-host writes there."""

_SWITCHES = {
    4: ("net.ipv4.ip_forward", "net.ipv4.conf.all.forwarding"),
    6: ("net.ipv6.conf.all.forwarding",),
}
_OF_GUESTS = re.compile(
    r"docker\d+|docker_gwbridge|br-[0-9a-f]{12}|veth[0-9a-f]{7,8}|podman\d+"
    r"|virbr\d+|vnet\d+|cni\d+|flannel[.-].+"
)
"""The links of Docker, Podman, libvirt and k3s. They may be older than the switch, as when those
programs have turned forwarding on only for IPv4."""


def begin(version: int, tunnel: str) -> None:
    """Isolate the links that exist now. Call it before forwarding is turned on. Raises OSError."""
    links = [name for name in _other_links() if name != tunnel]
    if version == 4:  # A link that forwards by a switch of its own has routed before.
        links = [name for name in links if not forwarding.has_own_switch_on(name)]
    _write(version, links)
    restore(version)


def restore(version: int) -> None:
    """Put the table back after a firewall has flushed it. Raises OSError."""
    table = _table(version)
    if is_missing(version):
        nft.commit(table.replace(), *_contents(version, _recorded(version)))
    elif table.describe() and _is_router(version):
        nft.delete_table(table)


def is_missing(version: int) -> bool:
    """Return whether links should be isolated, and are not. Raises OSError."""
    links = _recorded(version)
    return len(links) > 1 and not _is_in_force(version, links) and not _is_router(version)


def _is_in_force(version: int, links: list[str]) -> bool:
    """A saved ruleset may bring back the table of an earlier boot, which had other links."""
    try:
        rules = _table(version).rules()
    except OSError:
        return False
    listing = b"".join(rules)
    has_all = all(f"{link}\0".encode() in listing for link in links)
    return has_all and len(rules) == nft.count_rules(b"".join(_contents(version, links)))


def _table(version: int) -> nft.Table:
    return nft.Table(f"{PREFIX}ipv{version}")


def _contents(version: int, links: list[str]) -> Iterator[bytes]:
    table = _table(version)
    yield table.add_regular_chain("to_recorded")
    yield table.add_chain("forward", nft.FORWARD, 0)
    family = nft.load_meta(nft.META_FAMILY) + nft.compare(nft.UNEQUAL, bytes([FAMILIES[version]]))
    yield table.add_rule("forward", family, nft.accept())
    yield table.add_rule("forward", matches.HAS_DESTINATION_NAT, nft.accept())
    counted_drop = nft.expression("counter") + nft.drop()
    for link in links:
        leaves = matches.comes_from(link) + matches.goes_to(link, nft.UNEQUAL)
        yield table.add_rule("forward", leaves, decide(JUMP, "to_recorded"))
        yield table.add_rule("to_recorded", matches.goes_to(link), counted_drop)


def _write(version: int, links: list[str]) -> None:
    record = forwarding_record(version)
    record.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(record, " ".join(links).encode() + b"\n", 0o600)


def _recorded(version: int) -> list[str]:
    """Return nothing unless nefia has turned forwarding on since the machine booted."""
    try:
        text = forwarding_record(version).read_text()
    except FileNotFoundError:
        if not is_prepared(version):
            return []
        text = ""
    if not text:  # Up to 0.9.0, the record named no links either.
        _write(version, _other_links())
        return _recorded(version)
    return text.split()


def _other_links() -> list[str]:
    """Return the links that are neither nefia's tunnels nor those of containers and guests."""
    names = []
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        for index, name in socket.if_nameindex():
            link = netlink.describe_link(index)
            if link and link.alias != MARK and name != "lo" and not _OF_GUESTS.fullmatch(name):
                names.append(name)
    return names


def is_prepared(version: int) -> bool:
    """Return whether scripts/prepare-host turns forwarding on, for the hub alone."""
    return (_SWITCHES[version][0], "1") in _settings_in(SETTINGS / PREPARED)


def _is_router(version: int) -> bool:
    """Return whether the operator turns forwarding on for each boot. The last setting counts."""
    value = ""
    for path in (*sorted(SETTINGS.glob("sysctl.d/*.conf")), SETTINGS / "sysctl.conf"):
        if path == SETTINGS / PREPARED and is_prepared(version):
            continue
        for name, given in _settings_in(path):
            if name in _SWITCHES[version]:
                value = given
    return value == "1"


def _settings_in(path: Path) -> Iterator[tuple[str, str]]:
    with suppress(OSError):
        for line in path.read_text(errors="replace").splitlines():
            name, _, value = line.partition("=")
            yield name.strip().removeprefix("-").replace("/", "."), value.strip()

"""Limits what a machine forwards, once nefia has turned forwarding on.

Forwarding is a switch for all links. Suppose that a hub has `eth0` in the office and `eth1` in a
guest network: a guest could then reach the office and the VPN's devices without a key. Where the
switch was off, the machine routed nothing. So it now forwards only what `isolation_table` lists.

A container cannot set the switch, so scripts/prepare-host does that on its host. It also loads the
table at each boot, without any tunnel, and the daemon replaces it with its own when it starts.

Like the switch, the table stays until a reboot. It is made from records in /run, so that all
daemons of a machine want the same table, and none takes another's tunnel out of it.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from nefia.base.atomic_files import write_atomically
from nefia.hub.access.large_tables import LargeSocket
from nefia.hub.access.spans import Spans
from nefia.hub.gateway import guest_links, records
from nefia.hub.gateway.isolation_table import Forwarded, IsolationTable
from nefia.hub.link import forwarding

SETTINGS = Path("/etc")
"""Has sysctl.conf and sysctl.d."""
PREPARED = "sysctl.d/90-nefia.conf"
"""What scripts/prepare-host writes there."""
SWITCHES = {
    4: ("net.ipv4.ip_forward", "net.ipv4.conf.all.forwarding"),
    6: ("net.ipv6.conf.all.forwarding",),
}


class Isolation:
    """Keeps both tables. `begin` and `restore` block, raise OSError, and must not overlap."""

    def __init__(self) -> None:
        self._tunnels: dict[str, Spans] = {}
        """The tunnels that this daemon has run, with the networks that each names."""
        self._recorded: dict[str, Spans] = {}
        """What it has last written about them."""
        self._socket: LargeSocket | None = None

    def note_tunnel(self, interface: str, networks: Spans) -> bool:
        """Return whether that is news, which the next `restore` puts in force."""
        is_news = self._tunnels.get(interface) != networks
        self._tunnels = self._tunnels | {interface: networks}  # A thread may be reading it.
        return is_news

    def begin(self, version: int) -> None:
        """Call it before forwarding is turned on."""
        if not records.forwarding_record(version).exists():
            if version == 4:
                routing = filter(forwarding.has_own_switch_on, _links())
                _write(records.routing_record(), " ".join(routing))
            _write(records.forwarding_record(version), "")
        self.restore(version)

    def restore(self, version: int) -> None:
        """Bring the table up to date, also after a firewall has flushed it."""
        table = IsolationTable(version)
        if not is_wanted(version):
            if table.describe():
                table.remove()
            return
        forwarded = Forwarded(
            tunnels=self._all_tunnels(),
            routing_links=tuple(_words_in(records.routing_record())) if version == 4 else (),
            lookalikes=tuple(filter(guest_links.is_lookalike, _links())),
        )
        if not table.has(forwarded):
            self._socket = self._socket or LargeSocket()
            self._socket.request(table.replacement(forwarded))

    def _all_tunnels(self) -> dict[str, Spans]:
        """Record this daemon's tunnels, and return those of all. A full /run cuts off none."""
        unrecorded = {}
        for interface, networks in self._tunnels.items():
            if self._recorded.get(interface) != networks:
                try:
                    _write(records.tunnel_record(interface), " ".join(networks.networks()))
                    self._recorded[interface] = networks
                except OSError:
                    unrecorded[interface] = networks
        recorded = {
            interface: Spans.of_networks(_words_in(records.tunnel_record(interface)))
            for interface in records.forwarded_tunnels()
        }
        return self._tunnels | recorded | unrecorded


def is_wanted(version: int) -> bool:
    """Return whether the machine forwards for the hub alone. Raises OSError.

    A saved ruleset may bring the table back where something else now turns forwarding on. It would
    drop a new tunnel's packets, so it is kept up to date too.
    """
    is_ours = records.forwarding_record(version).exists() or is_prepared(version)
    return (is_ours or bool(IsolationTable(version).describe())) and not _is_router(version)


def has_table() -> bool:
    """Return whether the kernel has either table. Without nftables, it has none."""
    with suppress(OSError):
        return any(IsolationTable(version).describe() for version in SWITCHES)
    return False


def is_missing(version: int) -> bool:
    """Return whether the table is wanted, and has no rules. Raises OSError."""
    if not is_wanted(version):
        return False
    with suppress(OSError):
        return not IsolationTable(version).rules()
    return True


def _links() -> list[str]:
    return sorted(name for _, name in socket.if_nameindex())


def _write(record: Path, text: str) -> None:
    record.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(record, text.encode(errors="surrogateescape"), 0o600)


def _words_in(record: Path) -> list[str]:
    try:
        return record.read_text(errors="surrogateescape").split()
    except FileNotFoundError:
        return []


def is_prepared(version: int) -> bool:
    """Return whether scripts/prepare-host turns forwarding on, for the hub alone."""
    return (SWITCHES[version][0], "1") in _settings_in(SETTINGS / PREPARED)


def _is_router(version: int) -> bool:
    """Return whether the operator turns forwarding on for each boot. The last setting counts."""
    value = ""
    for path in (*sorted(SETTINGS.glob("sysctl.d/*.conf")), SETTINGS / "sysctl.conf"):
        if path == SETTINGS / PREPARED and is_prepared(version):
            continue
        for name, given in _settings_in(path):
            if name in SWITCHES[version]:
                value = given
    return value == "1"


def _settings_in(path: Path) -> Iterator[tuple[str, str]]:
    with suppress(OSError):
        for line in path.read_text(errors="replace").splitlines():
            name, _, value = line.partition("=")
            yield name.strip().removeprefix("-").replace("/", "."), value.strip()

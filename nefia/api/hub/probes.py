"""The actions behind `nefia tunnel test`, and the checks of a client's path against the rules.

The test connects to the hub as a real WireGuard client. For that, the hub admits a *probe*: a
temporary peer with a new key, and with the group of the device whose access is being tested.
"""

from ipaddress import ip_address
from typing import Self

from msgspec import Struct

from nefia.api.action import Change, Read, ReadResult
from nefia.api.hub.access import parse_ports
from nefia.api.hub.tunnels import Hub, Peer, TunnelName
from nefia.api.values import Name
from nefia.base.errors import InvalidArgument
from nefia.base.text import quoted

PROBE_SECONDS = 90
"""How long the hub admits a probe. A test in which every step times out takes less."""
MAX_NAMED_DEVICES = 5


class Probe(Struct, kw_only=True):
    """A peer that the hub admits for a moment, to test a client's path."""

    hub: Hub
    """Its tunnel."""
    node_id: str
    """The node on which the hub runs."""
    device: Peer | None
    """The device whose group it has. Null if none was named."""
    addresses: tuple[str, ...]
    """Its own addresses. Empty if it is not admitted: the device is not, or no address is free."""
    hub_addresses: tuple[str, ...]
    """The hub's addresses inside the tunnel."""
    endpoint: str
    """The IP address and port at which the members reach the hub, without a router between."""
    reaches_nothing: bool
    """Whether the access rules open nothing to it."""


class ProbeAdmit(Change[Probe]):
    """Admit a key for 90 s, with a free address and the group of a device. Only the running hub
    knows it: it is in no list or log, and a failover ends it."""

    action = "tunnel_probe_admit"

    public_key: Name
    """A new public key, in base64. Never send a private key."""
    device: str = ""
    """The name or the public key of a peer. Without one, the probe has no group."""
    service: TunnelName = ""


class ProbeEnded(Struct):
    """What has become of a probe."""

    was_admitted: bool
    """False if it had ended before, as by a failover, or because its device was removed."""
    warnings: tuple[str, ...] = ()
    """The leader's warnings that the tunnel's real clients get no answers."""


class ProbeEnd(Change[ProbeEnded]):
    """End a probe before it expires, and free its address."""

    action = "tunnel_probe_end"

    public_key: Name
    """The key that `tunnel_probe_admit` has admitted."""
    service: TunnelName = ""


class RuleVerdict(ReadResult):
    allowed: bool
    """Whether the hub lets the group reach the address and the ports."""
    remedy: str
    """If none does, a sentence with the command that would allow it."""
    is_member_port: bool = False
    """Whether the members use this port among themselves. Only a rule that names it opens it, even
    if the tunnel has no rules."""


class AccessCheck(Read[RuleVerdict]):
    """Say whether the access rules let a group's peers open connections to an address."""

    action = "tunnel_access_check"

    address: Name
    """An IP address."""
    ports: Name
    """Such as `443/tcp`, `53/udp` or `icmp`."""
    group: str = ""
    """Without one, the answer is for peers without a group."""
    service: TunnelName = ""

    def check(self) -> Self:
        parse_ports(self.ports)
        try:
            self.address = str(ip_address(self.address.replace("%", " ")))  # This refuses a scope.
        except ValueError:
            raise InvalidArgument(f"{quoted(self.address)} is not an IP address") from None
        return self


class DroppedNameServers(ReadResult):
    warnings: list[str]
    """For each group and name server, whose files name it, and the rule that would open it."""
    routes: tuple[str, ...] = ()
    """A sentence for each route in those files that leads to nothing that a rule opens."""


class NameServerCheck(Read[DroppedNameServers]):
    """Find the name servers that devices' files name, and that the access rules drop."""

    action = "tunnel_name_server_check"

    device: str = ""
    """The name or the public key of the only peer to check. By default, all are checked."""
    service: TunnelName = ""

"""The record of a hub's name server."""

import re
from typing import Annotated

from nefia.api.hub import dns as api
from nefia.api.hub.access import checked_group, checked_name
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state.levels import Since
from nefia.state.records.record import Restore, Stored, TunnelRecord, Value
from nefia.state.validation import between, not_empty

_IP = re.compile(r"[0-9a-f.:]{2,39}")


class NamedAddresses(Value, frozen=True, order=True):
    """A server with its addresses, or a domain with its upstreams."""

    name: str
    addresses: tuple[str, ...]
    follows: Annotated[str, Since(9)] = ""
    """A server that has no addresses of its own has those of this name in the access policy."""

    def check(self) -> None:
        """Require the normal forms, so that no text can inject a line into dnsmasq's files."""
        if self.follows:
            checked_name(self.follows)
            between("addresses", len(self.addresses), 0, 0)
        else:
            between("addresses", len(self.addresses), 1, api.MAX_ADDRESSES)
        if api.parse_name(self.name) != self.name or not all(map(_IP.fullmatch, self.addresses)):
            raise InvalidArgument("A DNS name or an address is not in its usual form.")


class TunnelDns(TunnelRecord, frozen=True):
    """The settings of the name server on the hub of the tunnel `service`, while it is on."""

    stored = Stored("tunnel_dns", type_byte=18, level=8, key=("service",), restore=Restore.FILL)

    service: str
    address: str
    """The hub's address in the tunnel, which devices have as their DNS server."""
    domain: str
    upstreams: tuple[str, ...]
    forwards: tuple[NamedAddresses, ...] = ()
    """The domains that have their own upstream servers."""
    servers: tuple[NamedAddresses, ...] = ()
    """Fixed names of hosts. A name without a dot is relative to `domain`."""
    without: Annotated[tuple[str, ...], Since(9)] = ()
    """The groups whose new files do not name the hub."""

    def check(self) -> None:
        not_empty("service", self.service)
        if len(self.forwards) > api.MAX_FORWARDED_DOMAINS:
            raise TooLarge(f"{api.MAX_FORWARDED_DOMAINS} domains may have their own upstreams.")
        if len(self.servers) > api.MAX_SERVER_NAMES:
            raise TooLarge(f"A hub may have {api.MAX_SERVER_NAMES} names for servers.")
        between("without", len(self.without), 0, api.MAX_GROUPS_WITHOUT)
        for group in self.without:
            checked_group(group)
        NamedAddresses(self.domain, (self.address,)).check()
        NamedAddresses(self.domain, self.upstreams).check()
        for each in (*self.forwards, *self.servers):
            each.check()

    @property
    def upstreams_by_domain(self) -> dict[str, tuple[str, ...]]:
        """The domain "" stands for all other names."""
        return {"": self.upstreams} | {each.name: each.addresses for each in self.forwards}

    def full_name(self, name: str) -> str:
        return name if "." in name else f"{name}.{self.domain}"

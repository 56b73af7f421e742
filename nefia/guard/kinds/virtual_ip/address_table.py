"""This machine's addresses, and the choice of an interface for a virtual IP.

nefia adds a virtual IP with a short lifetime, which it keeps renewing. That lifetime tells such a
*leased* address from the machine's *own* addresses.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property

from nefia.config.schema.services import AddressConfig
from nefia.guard.ipc import MAX_LEASE_SECONDS
from nefia.linux.netlink import (
    IPV4_BYTES,
    Address,
    Netlink,
    delete_address,
    packed,
    promote_secondaries,
)


def is_leased(address: Address) -> bool:
    """Return True if the address has a lifetime as short as nefia gives to its own."""
    return address.lifetime <= MAX_LEASE_SECONDS


def is_link_local(ip: bytes) -> bool:
    return len(ip) != IPV4_BYTES and ip.startswith(b"\xfe\x80")


def configured(config: AddressConfig) -> list[Address]:
    """Return the virtual IPs of a service, without an interface."""
    prefixes = (int(each.rpartition("/")[2]) for each in config.all_addresses)
    return [Address(packed(ip), prefix, 0) for ip, prefix in zip(config.ips, prefixes, strict=True)]


class AddressTable:
    """A snapshot of this machine's addresses."""

    def __init__(self, addresses: Sequence[Address]) -> None:
        self.own = [each for each in addresses if not is_leased(each)]
        """The addresses that nefia has not added."""
        self._all = addresses
        self._by_ip: dict[bytes, list[Address]] = {}
        for each in addresses:
            self._by_ip.setdefault(each.ip, []).append(each)

    def copies(self, ips: Iterable[bytes], link: int | None) -> Iterator[Address]:
        """Yield every copy of these addresses, with any prefix and on any interface.

        A link-local address counts only on `link`, since each link may have its own. If `link` is
        unknown, as after a rename, the copies that nefia has added count.
        """
        for ip in ips:
            for each in self._by_ip.get(ip, ()):
                if each.link == link or not is_link_local(ip) or (not link and is_leased(each)):
                    yield each

    def link_for(self, address: Address) -> int:
        """Return the index of the interface in the address's network. The longest prefix wins.

        Raises OSError if there is no such interface, or a tie.
        """
        ranks: dict[int, int] = {}
        # An address from DHCP or SLAAC may be about to expire, and so look like one of nefia's.
        for own in _neighbours(address, self.own) or _neighbours(address, self._expiring):
            rank = own.prefix if own.covers(address.ip) else -1
            ranks[own.link] = max(rank, ranks.get(own.link, rank))
        best = [link for link, rank in ranks.items() if rank == max(ranks.values())]
        if len(best) != 1:
            count = "several interfaces are" if best else "no interface is"
            raise OSError(f"{count} in the network of {address}; name one with `interface`")
        return best[0]

    @cached_property
    def _expiring(self) -> list[Address]:
        """One address that is not `own` for each network of each interface."""
        return [*{(e.link, e.network, e.prefix): e for e in self._all if is_leased(e)}.values()]

    def remove(self, netlink: Netlink, addresses: Iterable[Address]) -> None:
        """Remove these addresses and no others. Raises OSError."""
        # Secondaries go first, or the kernel would promote each of them in turn.
        doomed = sorted(addresses, key=lambda each: not each.is_secondary)
        with_secondaries = {each.link for each in self._all if each.is_secondary}
        for link in with_secondaries & {each.link for each in doomed if not each.is_secondary}:
            netlink.request_gone(promote_secondaries(link))
        for each in doomed:
            netlink.request_gone(delete_address(each))


def _neighbours(address: Address, others: Iterable[Address]) -> list[Address]:
    return [
        each
        for each in others
        if each.ip != address.ip and (each.covers(address.ip) or address.covers(each.ip))
    ]

"""The gate: packets pass to the NFS servers only while the lease in the kernel lives.

In nft's own words, for 192.0.2.9, and without what `kernel_lease` adds:

    table inet nefia_shares_NAME {
        chain outgoing {
            type filter hook output priority raw; policy accept;
            ip daddr 192.0.2.9 tcp dport 2049 meta mark & 0 != @lease drop
        }
    }
    table netdev nefia_shares_NAME {
        flags owner
        chain link2_65746830 {
            type filter hook egress device "eth0" priority raw; policy accept;
            ip daddr 192.0.2.9 tcp dport 2049 meta mark & 0 != @lease drop
        }
    }

Each table covers a gap of the other:

* A packet that has passed `output` can wait for ARP for three seconds, and leave when the cable is
  back. `egress` comes after that wait. It has a chain for each link.
* `flush ruleset` spares a table that a process owns, so a firewall's reload opens no gap.
* An owned table goes when its process dies. The other one stays, and also sees packets before
  IPsec does.
"""

import socket
from collections.abc import Collection, Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from nefia.guard import lock_threads
from nefia.guard.kinds.kernel_lease import HAS_EXPIRED, Lease
from nefia.guard.plan import KernelLock
from nefia.linux import nftables as nft
from nefia.linux.mounts import Mount
from nefia.linux.nftables import Table, table_name

NFS_PORT = 2049
COMMIT_ATTEMPTS = 3
"""A commit fails if a link has gone since it was listed."""


class Server(NamedTuple):
    address: str
    port: int


class _Layout(NamedTuple):
    """Offsets from the beginning of an IP header."""

    family: socket.AddressFamily
    ether_type: int
    protocol: int
    destination: int
    port: int
    """That of TCP. The kernel's NFS client sends no IP options or extension headers."""


_LAYOUTS = {
    4: _Layout(socket.AF_INET, 0x0800, protocol=9, destination=16, port=22),
    6: _Layout(socket.AF_INET6, 0x86DD, protocol=6, destination=24, port=42),
}


def server_of(mount: Mount) -> Server:
    return Server(mount.option("addr"), int(mount.option("port") or 0) or NFS_PORT)


def remove_gate(name: str) -> None:
    """Delete the tables that a dead fence or a saved ruleset has left. Blocks. Raises OSError."""
    for table in _tables(name):
        nft.delete_table(table)


def has_gate(name: str) -> bool:
    with suppress(OSError):
        return any(table.describe() for table in _tables(name))
    return False


def _tables(name: str) -> tuple[Table, Table]:
    subject = table_name(f"shares_{name}")
    return Table(subject), Table(subject, nft.NETDEV, is_owned=True)


class Gate(Lease):
    """The gate of one fence. Set `servers` before each `make`."""

    def __init__(self, name: str) -> None:
        self._output, self._egress = _tables(name)
        self.servers: Collection[Server] = ()
        self._links: set[tuple[int, str]] = set()
        """The index and the name of each link that has had a chain."""
        super().__init__({self._output: b"", self._egress: b""})

    def keep_up(self) -> None:
        """Cover new links, and restore a flushed table. A shut gate has no renewal that would."""
        lock_threads.submit_once(KernelLock.NFTABLES, self._keep_up)

    def _keep_up(self) -> None:
        with suppress(OSError):  # The next call tries again.
            if self.is_wanted and nft.generation() != self._generation:
                self._repair()
            links = _links()
            if self.is_wanted and (new := links - self._links):
                chains = b"".join(self._egress_chains(new))
                nft.commit(chains)
            self._links = links

    def _is_intact(self, table: Table) -> bool:
        """Nobody else can change an owned table, but the kernel deletes the chain of a link."""
        return bool(table.describe()) if table.is_owned else super()._is_intact(table)

    def _commit(self) -> None:
        for attempts_left in reversed(range(COMMIT_ATTEMPTS)):
            links = _links()
            self.contents = {
                self._output: b"".join(self._output_chain()),
                self._egress: b"".join(self._egress_chains(links)),
            }
            try:
                super()._commit()
            except OSError:
                if not attempts_left or links == _links():
                    raise
            else:
                self._links = links
                return

    def _output_chain(self) -> Iterator[bytes]:
        yield self._output.add_chain("outgoing", nft.OUTPUT, nft.RAW_PRIORITY)
        for server in self.servers:
            is_family = nft.is_family(_layout_of(server).family)
            yield self._output.add_rule("outgoing", is_family, _drop_without_lease(server))

    def _egress_chains(self, links: Collection[tuple[int, str]]) -> Iterator[bytes]:
        for index, name in links:
            chain = f"link{index}_{name.encode(errors='replace').hex()}"  # A link can be renamed.
            yield self._egress.add_chain(chain, nft.EGRESS, nft.RAW_PRIORITY, link=name)
            for server in self.servers:
                ether_type = _layout_of(server).ether_type.to_bytes(2)
                is_family = nft.load_meta(nft.META_ETHER_TYPE) + nft.equals(ether_type)
                yield self._egress.add_rule(chain, is_family, _drop_without_lease(server))


def _links() -> set[tuple[int, str]]:
    """No packet waits on `lo`, whose hook has the renewals."""
    return {each for each in socket.if_nameindex() if each[1] != "lo"}


def _layout_of(server: Server) -> _Layout:
    return _LAYOUTS[ip_address(server.address).version]


def _drop_without_lease(server: Server) -> bytes:
    """Count from the IP header: at `egress`, older kernels look for TCP's in the wrong place."""
    layout = _layout_of(server)
    fields = (
        (layout.destination, ip_address(server.address).packed),
        (layout.protocol, bytes([socket.IPPROTO_TCP])),
        (layout.port, server.port.to_bytes(2)),
    )
    matches = (
        nft.load_payload(nft.NETWORK_HEADER, offset, len(value)) + nft.equals(value)
        for offset, value in fields
    )
    return b"".join(matches) + HAS_EXPIRED + nft.drop()

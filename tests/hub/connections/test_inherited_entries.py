"""An inherited entry must behave like one whose beginning the kernel has seen.

Twin connections go through the same life, and one has its entry replaced by a copy on the way. All
that the kernel reports of the two is then compared. docs/design/open-connections.md justifies
each difference that is allowed here.
"""

import fcntl
import socket
import struct
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from nefia.hub.connections.conntrack import Timeouts, changes_in, insertion
from nefia.linux.netlink import attributes_in, each_message
from tests.hub.access.access_network import AccessNetwork
from tests.hub.connections.gateway import TCP, UDP, Gateway
from tests.lab.hosts import needs_hosts
from tests.waiting import SLOWDOWN, until

pytestmark = [pytest.mark.netns, needs_hosts]

NESTED = 0x8000
ORIGINAL, REPLY, PROTOCOL_INFO = 1 | NESTED, 2 | NESTED, 4 | NESTED
SYN_PROXY = 24 | NESTED
STATUS, TIMEOUT, USE_COUNT, ID = 3, 7, 11, 12
TCP_INFO, TCP_STATE, TCP_FLAGS = 1 | NESTED, 1, (4, 5)
LIBERAL, KNOWS_ACKNOWLEDGEMENTS = 0x08, 0x20
TIMEOUT_TOLERANCE_SECONDS = 10 * SLOWDOWN
STREAM_SECONDS = 2.1
"""The kernel takes a UDP flow for a stream once it is 2 s old, and an inherited one at once."""
LOSSY = "table inet lossy { chain lose { type filter hook prerouting priority raw; %s drop; }; }"
MARKS = """table inet marks { chain new { type filter hook forward priority 0
    ct state new ct mark set 7
}; }"""


class Twin:
    def __init__(self, gateway: Gateway, family: str, kind: int, *, is_inherited: bool) -> None:
        self.gateway = gateway
        self.is_inherited = is_inherited
        self.ends = self.client, self.server = gateway.connect(family, kind)
        self.port = self.client.getsockname()[1]

    def _datagrams(self) -> Iterator[bytes]:
        """Yield the connection's entry, as a message of its own."""
        for data in [*self.gateway.kernel.dump()]:
            for _, start, end in each_message(data, len(data)):
                for entry, _ in changes_in(message := data[start - 16 : end]):
                    if entry.is_labelled and entry.original[-4:-2] == self.port.to_bytes(2):
                        yield message

    def fail_over(self) -> None:
        if self.is_inherited:
            [(entry, _)] = changes_in(*self._datagrams())
            assert self.gateway.kernel.insert([insertion(entry, Timeouts())]) == []

    def entry(self) -> dict[object, object]:
        """Return all attributes, except those that tell any two connections apart."""
        [message] = self._datagrams()
        found: dict[object, object] = {**attributes_in(message[20:])}
        for each in (ORIGINAL, REPLY):
            found[each] = attributes_in(found[each])[1 | NESTED]  # The addresses.
        del found[ID], found[USE_COUNT]
        assert not any(map(any, attributes_in(found.pop(SYN_PROXY, b"")).values()))
        found[TIMEOUT] = int.from_bytes(found[TIMEOUT])
        if info := found.pop(PROTOCOL_INFO, None):
            tcp = attributes_in(attributes_in(info)[TCP_INFO])
            found["state"] = tcp[TCP_STATE]
            # The kernel asks only whether either direction has a flag.
            flags = tcp[TCP_FLAGS[0]][0] | tcp[TCP_FLAGS[1]][0]
            found["flags"] = flags & ~(LIBERAL | KNOWS_ACKNOWLEDGEMENTS)
        return found

    def settle(self) -> None:
        """Wait until all is acknowledged."""

        def is_settled() -> bool:
            for end in self.ends:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            unsent = (fcntl.ioctl(end, termios.TIOCOUTQ, bytes(4)) for end in self.ends)
            return not any(map(any, unsent))

        if self.client.type == TCP:
            until(is_settled, "all is acknowledged")

    @contextmanager
    def losing(self, packets: str) -> Iterator[None]:
        """Drop these packets before the hub's connection tracking sees them."""
        hub = self.gateway.network.hub
        hub.run("nft", LOSSY % packets)
        yield
        hub.run("nft", "delete table inet lossy")


def receive(end: socket.socket, size: int) -> None:
    while size:
        data = end.recv(size)
        assert data, "the connection has ended"
        size -= len(data)


def transfer(sender: socket.socket, receiver: socket.socket, size: int) -> None:
    for start in range(0, size, 40_000):
        sender.sendall(piece := bytes(min(size - start, 40_000)))
        receive(receiver, len(piece))


def typing(twin: Twin) -> None:
    for _ in range(3):
        transfer(twin.client, twin.server, 1)
        transfer(twin.server, twin.client, 1)


def download(twin: Twin) -> None:
    transfer(twin.server, twin.client, 400_000)


def upload(twin: Twin) -> None:
    transfer(twin.client, twin.server, 400_000)


def failover(twin: Twin) -> None:
    twin.fail_over()


def failover_amid_a_download(twin: Twin) -> None:
    """The old leader has forwarded the data, but not the acknowledgements."""
    with twin.losing("iifname wg0"):
        transfer(twin.server, twin.client, 5000)
        twin.fail_over()


def failover_amid_both(twin: Twin) -> None:
    """Each end has data that the other believes lost, and so acknowledges more than is resent."""
    with twin.losing("meta length < 100"):
        twin.client.sendall(bytes(5000))
        twin.server.sendall(bytes(5000))
        for end in twin.ends:
            receive(end, 5000)
        twin.fail_over()


def failover_amid_an_upload(twin: Twin) -> None:
    """The data have reached neither leader."""
    with twin.losing("iifname wg0"):
        twin.client.sendall(bytes(5000))
        twin.fail_over()
    receive(twin.server, 5000)


def ageing(twin: Twin) -> None:
    if not twin.is_inherited:  # Its twin comes second, and has aged meanwhile.
        time.sleep(STREAM_SECONDS)


def client_closes(twin: Twin) -> None:
    twin.client.shutdown(socket.SHUT_WR)
    assert not twin.server.recv(1)


def server_closes(twin: Twin) -> None:
    twin.server.shutdown(socket.SHUT_WR)
    assert not twin.client.recv(1)


def client_resets(twin: Twin) -> None:
    twin.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    twin.client.close()
    twin.ends = ()
    with pytest.raises(ConnectionResetError):
        twin.server.recv(1)


Step = Callable[[Twin], None]
LIVES: dict[str, tuple[Step, ...]] = {
    "a rest": (typing, failover),
    "typing": (failover, typing),
    "a burst after typing": (typing, failover, typing, download, typing),
    "a download at once": (download, failover, download),
    "an upload at once": (failover, upload, typing),
    "a second failover": (failover, typing, download, failover, typing, upload, download),
    "two failovers in a rest": (typing, failover, failover, download),
    "lost acknowledgements": (typing, failover_amid_a_download, typing, download),
    "lost acknowledgements of both": (typing, failover_amid_both, typing, download, upload),
    "lost data": (typing, failover_amid_an_upload, typing, download),
    "a close after the failover": (failover, client_closes, download, server_closes),
    "a half-close by the client": (client_closes, download, failover, download, server_closes),
    "a half-close by the server": (server_closes, upload, failover, upload, client_closes),
    "a reset at once": (failover, client_resets),
    "a reset later": (failover, typing, download, client_resets),
}


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    with AccessNetwork() as network, ExitStack() as stack:
        network.hub.run("nft", MARKS)
        yield Gateway(network, stack)


def compare_after_each(steps: tuple[Step, ...], gateway: Gateway, family: str, kind: int) -> None:
    twins = [Twin(gateway, family, kind, is_inherited=each) for each in (False, True)]
    for step in steps:
        entries = []
        for twin in twins:
            step(twin)
            twin.settle()
            entries.append(twin.entry())
        seen, inherited = entries
        expected = seen.pop(TIMEOUT)
        assert inherited.pop(TIMEOUT) == pytest.approx(expected, abs=TIMEOUT_TOLERANCE_SECONDS), (
            step.__name__
        )
        assert inherited == seen, step.__name__


@pytest.mark.parametrize("life", LIVES)
def test_tcp(gateway, life):
    compare_after_each(LIVES[life], gateway, "IPv4", TCP)


def test_tcp_over_ipv6(gateway):
    compare_after_each(LIVES["a second failover"], gateway, "IPv6", TCP)


def test_udp(gateway):
    compare_after_each((ageing, failover, typing, failover, typing), gateway, "IPv4", UDP)

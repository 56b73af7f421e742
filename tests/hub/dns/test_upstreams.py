"""How upstreams are graded and reported. tests/end_to_end/test_dns_outages.py has real ones."""

import struct
from ipaddress import ip_address

import pytest
import trio
from dns.rdatatype import RdataType

from nefia.base.clock import TrioNodeClock
from nefia.hub.dns import messages, upstreams
from nefia.hub.dns.messages import NO_ERROR, NO_SUCH_NAME
from nefia.hub.dns.upstreams import OUTSIDE_NAMES, Finding, Grade, Upstream
from nefia.state.records import TunnelDns
from tests.waiting import LIMIT_SECONDS

DNS = TunnelDns("wg0", "10.77.0.1", "vpn.internal", ("10.1.0.53", "10.1.0.54"))


@pytest.mark.parametrize(
    ("grades", "said"),
    [
        ((Grade.RESOLVES, Grade.RESOLVES), []),
        ((Grade.RESOLVES, Grade.ANSWERS), [("warning", "tunnel_dns_upstreams_differ")]),
        ((Grade.RESOLVES, Grade.SILENT), [("warning", "tunnel_dns_upstream_fails")]),
        ((Grade.ANSWERS, Grade.ANSWERS), [("notice", "tunnel_dns_upstream_offline")] * 2),
    ],
)
def test_an_upstream_without_internet_is_a_warning_only_beside_one_that_has_it(grades, said):
    found = {
        Upstream("", address): Finding(grade, "" if grade is Grade.RESOLVES else "fails")
        for address, grade in zip(DNS.upstreams, grades, strict=True)
    }
    failed = upstreams.failures(found, best=upstreams.improved({}, found))

    remarks = upstreams.remarks(DNS, found, failed)

    assert [(each.level, each.code()) for each in remarks] == said


@pytest.mark.parametrize(
    ("grades", "order"),
    [
        pytest.param((Grade.RESOLVES, Grade.RESOLVES), (0, 1), id="as given"),
        pytest.param((Grade.ANSWERS, Grade.RESOLVES), (1, 1, 0), id="has lost the internet"),
        pytest.param((Grade.REFUSES, Grade.RESOLVES), (1, 1, 0), id="refuses"),
        pytest.param((Grade.SILENT, Grade.RESOLVES), (1, 1, 0), id="silent"),
        pytest.param((Grade.RESOLVES, Grade.SILENT), (0, 1), id="last already"),
        pytest.param((Grade.SILENT, Grade.ANSWERS), (1, 0), id="still knows the office"),
    ],
)
def test_a_failed_upstream_is_asked_last(grades, order):
    found = {Upstream("", ip): Finding(it) for ip, it in zip(DNS.upstreams, grades, strict=True)}
    failed = upstreams.failures(found, best=dict.fromkeys(DNS.upstreams, Grade.RESOLVES))

    ordered = upstreams.in_order(DNS, found, failed).upstreams

    assert ordered == tuple(DNS.upstreams[each] for each in order)


def test_when_all_upstreams_fail_one_remark_has_each_cause():
    found = {
        Upstream("", "10.1.0.53"): Finding(Grade.SILENT, "does not answer"),
        Upstream("", "10.1.0.54"): Finding(Grade.REFUSES, "answers REFUSED"),
    }
    [remark] = upstreams.remarks(DNS, found, upstreams.failures(found, best={}))
    assert "names outside the VPN" in str(remark)
    assert (
        "the upstream name server 10.1.0.53 does not answer, and "
        "the upstream name server 10.1.0.54 answers REFUSED"
    ) in str(remark)


LOOPBACK = "127.0.0.1"
SERVFAIL = 2
REFUSED = 5
FIRST, SECOND, THIRD = OUTSIDE_NAMES


class NameServer:
    """It answers with a name's entry in `known`, or else with `otherwise`.

    An entry is an address, a response code, or None for silence.
    """

    def __init__(self):
        self.known = {}
        self.otherwise = NO_SUCH_NAME
        self.offers_recursion = True
        self.asked = []
        """The name and the type of each query, and whether it wants recursion."""

    async def serve(self, sock):
        while True:
            query, client = await sock.recvfrom(512)
            if answer := self._answer(query):
                await sock.sendto(answer, client)

    def _answer(self, query):
        question = query[12:]
        labels = []
        at = 0
        while size := question[at]:
            labels.append(question[at + 1 : at + 1 + size].decode())
            at += 1 + size
        name = ".".join(labels)
        self.asked.append((name, int.from_bytes(question[-4:-2]), bool(query[2] & 1)))
        entry = self.known.get(name, self.otherwise)
        if entry is None:
            return b""
        flags = 0x8080 if self.offers_recursion else 0x8000
        if isinstance(entry, int):
            return query[:2] + struct.pack("!5H", flags | entry, 1, 0, 0, 0) + question
        record = struct.pack("!3HIH", 0xC00C, 1, 1, 20, 4) + ip_address(entry).packed
        return query[:2] + struct.pack("!5H", flags, 1, 1, 0, 0) + question + record


@pytest.fixture
async def server(monkeypatch):
    monkeypatch.setattr(upstreams, "ANSWER_SECONDS", LIMIT_SECONDS)
    made = NameServer()
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
        await sock.bind((LOOPBACK, 0))
        monkeypatch.setattr(messages, "DNS_PORT", sock.getsockname()[1])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(made.serve, sock)
            yield made
            nursery.cancel_scope.cancel()


NO_INTERNET = "resolves no names of the internet"


@pytest.mark.parametrize(
    ("known", "otherwise", "finding"),
    [
        ({}, "192.0.2.1", Finding(Grade.RESOLVES, "", tuple(sorted(OUTSIDE_NAMES)))),
        ({FIRST: "0.0.0.0", SECOND: SERVFAIL}, "192.0.2.1", Finding(Grade.RESOLVES, "", (THIRD,))),
        ({FIRST: "0.0.0.0"}, NO_SUCH_NAME, Finding(Grade.RESOLVES, "", (FIRST,))),
        ({FIRST: "192.0.2.1"}, SERVFAIL, Finding(Grade.ANSWERS, NO_INTERNET, (SECOND, THIRD))),
        ({}, NO_SUCH_NAME, Finding(Grade.ANSWERS, NO_INTERNET)),
        ({"localhost": LOOPBACK}, REFUSED, Finding(Grade.ANSWERS, NO_INTERNET)),
        ({"version.bind": NO_ERROR}, REFUSED, Finding(Grade.ANSWERS, NO_INTERNET)),
        ({}, REFUSED, Finding(Grade.REFUSES, "answers REFUSED")),
    ],
    ids=["all", "most", "filter", "cache", "none", "localhost", "version", "refuses"],
)
async def test_an_upstream_is_graded_by_its_answers(server, known, otherwise, finding):
    server.known = known
    server.otherwise = otherwise
    server.offers_recursion = False
    upstream = Upstream("", LOOPBACK)
    assert await upstreams.examine(TrioNodeClock(), [upstream]) == {upstream: finding}


@pytest.mark.parametrize(
    ("entry", "finding"),
    [
        (NO_ERROR, Finding(Grade.RESOLVES)),
        (NO_SUCH_NAME, Finding(Grade.RESOLVES)),
        (SERVFAIL, Finding(Grade.REFUSES, "answers SERVFAIL")),
    ],
)
async def test_an_upstream_for_a_domain_is_asked_for_its_name_servers(server, entry, finding):
    server.otherwise = entry
    upstream = Upstream("corp.example", LOOPBACK)
    assert await upstreams.examine_one(TrioNodeClock(), upstream) == finding
    assert server.asked == [("corp.example", RdataType.NS, True)]


async def test_a_silent_upstream(server, monkeypatch):
    monkeypatch.setattr(upstreams, "ANSWER_SECONDS", 0.002)
    server.otherwise = None
    clock = TrioNodeClock()
    silent = Finding(Grade.SILENT, "does not answer")
    assert await upstreams.examine_one(clock, Upstream("", LOOPBACK)) == silent
    assert await upstreams.examine_one(clock, Upstream("corp.example", LOOPBACK)) == silent
    assert await upstreams.presence(clock, LOOPBACK) is Grade.SILENT
    assert not await upstreams.resolves(clock, LOOPBACK, FIRST)


@pytest.mark.parametrize(
    ("entry", "offers_recursion", "grade"),
    [
        (LOOPBACK, False, Grade.ANSWERS),
        (REFUSED, True, Grade.ANSWERS),
        (REFUSED, False, Grade.REFUSES),
    ],
)
async def test_an_upstreams_presence_needs_no_recursion(server, entry, offers_recursion, grade):
    server.otherwise = entry
    server.offers_recursion = offers_recursion
    assert await upstreams.presence(TrioNodeClock(), LOOPBACK) is grade
    assert server.asked == [("localhost", RdataType.A, False)]


async def test_only_a_name_that_exists_resolves(server):
    server.known = {FIRST: "192.0.2.1"}
    assert await upstreams.resolves(TrioNodeClock(), LOOPBACK, FIRST)
    assert not await upstreams.resolves(TrioNodeClock(), LOOPBACK, SECOND)


@pytest.mark.parametrize(
    ("own", "others", "is_known"),
    [
        (NO_SUCH_NAME, NO_SUCH_NAME, False),
        ("192.0.2.1", NO_SUCH_NAME, True),
        (NO_ERROR, NO_SUCH_NAME, True),
        ("192.0.2.1", "192.0.2.2", True),
        ("192.0.2.1", "192.0.2.1", False),
    ],
    ids=["unused", "host", "zone", "beside a wildcard", "only a wildcard"],
)
async def test_whether_the_devices_domain_is_in_use_outside(server, own, others, is_known):
    server.known = {"vpn.example.org": own}
    server.otherwise = others
    dns = TunnelDns("wg0", "10.77.0.1", "vpn.example.org", (LOOPBACK,))
    assert await upstreams.is_domain_known(TrioNodeClock(), dns) is is_known

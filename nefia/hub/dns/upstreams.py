"""Asks name servers whether they work.

An office's resolver loses the internet. It still answers for the office, and from its cache, so a
query for a long-lived record proves nothing. nefia therefore asks for `OUTSIDE_NAMES`.

Another office's server has never had the internet, and fails the same queries while it works as
intended. So each upstream has a `Grade`, and fails only if that is below the best that it has had.
"""

import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

import trio
from msgspec.structs import replace

from nefia.api.remarks import Remark
from nefia.api.remarks.dns import UpstreamFails, UpstreamOffline, UpstreamsDiffer, UpstreamsFail
from nefia.base.clock import NodeClock
from nefia.hub.dns import messages
from nefia.hub.dns.messages import Question, Resolved
from nefia.hub.peers.dns_names import is_in_domain
from nefia.state.records import NamedAddresses, TunnelDns

ATTEMPTS = 3
ANSWER_SECONDS = 1.0
MAX_ANSWER_BYTES = 4096

OUTSIDE_NAMES = ("www.microsoft.com", "www.apple.com", "s3.amazonaws.com")
"""Real names that content networks serve with a time to live of about 20 s or less. The majority
counts, since a filter may answer for one of them by itself, and one owner may have an outage."""
_BLOCKED = ("0.0.0.0",)
"""The addresses with which Pi-hole and AdGuard Home answer for a blocked name."""
_LOCALHOST = Question("localhost", wants_recursion=False)
_VERSION = Question("version.bind", "TXT", "CH", wants_recursion=False)
"""Most servers answer this by themselves, even if they resolve nothing but their own zones."""


class Upstream(NamedTuple):
    domain: str
    """Empty for all other names."""
    address: str


class Grade(IntEnum):
    """How much an upstream does for the hub. The numbers are stored."""

    SILENT = 0
    REFUSES = 1
    """It takes no queries from this node."""
    ANSWERS = 2
    """It takes queries, but does not resolve the names that it was asked for."""
    RESOLVES = 3


class Finding(NamedTuple):
    grade: Grade
    why: str = ""
    """What it does instead of resolving, such as "does not answer"."""
    telling_names: tuple[str, ...] = OUTSIDE_NAMES
    """The outside names whose answers bear out the grade. A filter's own answer tells nothing."""


Findings = Mapping[Upstream, Finding]
Failures = Mapping[Upstream, str]
"""What each upstream does that does less than it should."""
BestGrades = Mapping[str, int]
"""The best `Grade` that each upstream for outside names has ever had, by its address."""


def upstreams_of(dns: TunnelDns) -> list[Upstream]:
    return [Upstream(domain, ip) for domain, ips in dns.upstreams_by_domain.items() for ip in ips]


def upstreams_for(name: str, dns: TunnelDns) -> tuple[str, ...]:
    domains = (each.name for each in dns.forwards if is_in_domain(name, each.name))
    return dns.upstreams_by_domain[max(domains, key=len, default="")]


async def ask(clock: NodeClock, server: str, name: str) -> Resolved:
    """Ask for the addresses of a name. Raises TimeoutError for silence, and other OSErrors."""
    version = 6 if ":" in server else 4
    return await _exchange(clock, server, Question(name, messages.ADDRESS_TYPES[version]), version)


async def _ask_zone(clock: NodeClock, server: str, domain: str) -> Resolved:
    return await _exchange(clock, server, Question(domain, "NS"), 4)


async def _exchange(clock: NodeClock, server: str, question: Question, version: int) -> Resolved:
    query = await trio.to_thread.run_sync(question.query, abandon_on_cancel=True)
    family = trio.socket.AF_INET6 if ":" in server else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_DGRAM) as sock:
        await sock.connect((server, messages.DNS_PORT))
        for _ in range(ATTEMPTS):
            with clock.deadline_scope(clock.now() + ANSWER_SECONDS):
                await sock.send(query)
                packet = await sock.recv(MAX_ANSWER_BYTES)
                if answer := messages.parse_answer(packet, query, version):
                    return answer
    raise TimeoutError


async def is_domain_known(clock: NodeClock, dns: TunnelDns) -> bool:
    """Tell whether the devices' domain exists for the first upstream that answers.

    Under a wildcard such as `*.example.org`, every name seems to exist. A domain is then unused if
    it gets the same answer as a made-up name in it, and as one beside it (RFC 4592).
    """
    label = f"nefia-{secrets.token_hex(4)}"
    inside = f"{label}.{dns.domain}"
    beside = f"{label}.{dns.domain.partition('.')[2]}"
    for server in upstreams_for(dns.domain, dns):
        with suppress(OSError):
            own = await ask(clock, server, dns.domain)
            if own.code != messages.NO_ERROR:
                return False
            for name in (inside, beside):
                other = await ask(clock, server, name)
                if other.code != messages.NO_ERROR or {*other.addresses} != {*own.addresses}:
                    return True
            return False
    return False


async def examine(clock: NodeClock, upstreams: Iterable[Upstream]) -> Findings:
    found = {}

    async def store(each: Upstream) -> None:
        found[each] = await examine_one(clock, each)

    async with trio.open_nursery() as nursery:
        for each in upstreams:
            nursery.start_soon(store, each)
    return dict(sorted(found.items()))


async def examine_one(clock: NodeClock, upstream: Upstream) -> Finding:
    if upstream.domain:
        return await _for_domain(clock, upstream)
    return await _for_outside_names(clock, upstream.address)


async def presence(clock: NodeClock, server: str) -> Grade:
    """Grade a server by one query that needs no recursion. The best result is `ANSWERS`."""
    try:
        answer = await _exchange(clock, server, _LOCALHOST, 4)
    except OSError:
        return Grade.SILENT
    return Grade.REFUSES if _is_refusal(answer) else Grade.ANSWERS


async def resolves(clock: NodeClock, server: str, name: str) -> bool:
    """Tell whether a server says that this outside name exists."""
    try:
        answer = await _exchange(clock, server, Question(name), 4)
    except OSError:
        return False
    return answer.code == messages.NO_ERROR


async def _for_domain(clock: NodeClock, upstream: Upstream) -> Finding:
    try:
        answer = await _ask_zone(clock, upstream.address, upstream.domain)
    except OSError:
        return Finding(Grade.SILENT, "does not answer")
    if answer.error:
        return Finding(Grade.REFUSES, f"answers {answer.error}")
    return Finding(Grade.RESOLVES)


async def _for_outside_names(clock: NodeClock, server: str) -> Finding:
    by_name = await _ask_all(clock, server, {it: Question(it) for it in OUTSIDE_NAMES})
    answers = [*by_name.values()]
    # A filter may deny some of the names. A server that denies all of them has no internet.
    existing = [name for name, it in by_name.items() if it.code == messages.NO_ERROR]
    if existing and len([each for each in answers if not each.error]) > len(OUTSIDE_NAMES) / 2:
        unfiltered = [name for name in existing if by_name[name].addresses != _BLOCKED]
        return Finding(Grade.RESOLVES, telling_names=tuple(unfiltered or existing))
    # A server without the internet may try for long, or refuse. It can answer one of these.
    if all(map(_is_refusal, answers)):
        own = {"localhost": _LOCALHOST, "version": _VERSION}
        answers += (await _ask_all(clock, server, own)).values()
    if not answers:
        return Finding(Grade.SILENT, "does not answer")
    if all(map(_is_refusal, answers)):
        return Finding(Grade.REFUSES, "answers REFUSED")
    missing = tuple([name for name in OUTSIDE_NAMES if name not in existing])
    return Finding(Grade.ANSWERS, "resolves no names of the internet", missing)


async def _ask_all(
    clock: NodeClock, server: str, queries: Mapping[str, Question]
) -> dict[str, Resolved]:
    """Send the queries at once, and return the answers that come, under the queries' keys."""
    answers = {}

    async def send(key: str) -> None:
        with suppress(OSError):
            answers[key] = await _exchange(clock, server, queries[key], 4)

    async with trio.open_nursery() as nursery:
        for key in queries:
            nursery.start_soon(send, key)
    return dict(sorted(answers.items()))


def _is_refusal(answer: Resolved) -> bool:
    """A dnsmasq without upstreams says REFUSED too, but offers recursion."""
    return answer.error == "REFUSED" and not answer.offers_recursion


def failures(found: Findings, best: BestGrades) -> Failures:
    def expected(upstream: Upstream) -> int:
        if upstream.domain:
            return Grade.RESOLVES
        return max(best.get(upstream.address, Grade.SILENT), Grade.ANSWERS)

    return {each: it.why for each, it in found.items() if it.grade < expected(each)}


def improved(best: BestGrades, found: Findings) -> BestGrades:
    """Return the new best grades. An upstream that is no longer in use is forgotten."""
    return {
        each.address: int(max(best.get(each.address, Grade.SILENT), it.grade))
        for each, it in found.items()
        if not each.domain
    }


def in_order(dns: TunnelDns, found: Findings, failed: Failures) -> TunnelDns:
    """Move each list's failed upstreams to its end, since dnsmasq asks them in order.

    Among the failed ones, an upstream that still knows the office comes before a silent one.

    dnsmasq sends a device's retry to the next position in the list. If two upstreams only swapped
    places, a query that waits for the failed one would be sent to it again. So a lone working
    upstream that moves up takes the first two positions.
    """

    def ordered(domain: str) -> tuple[str, ...]:
        listed = [Upstream(domain, ip) for ip in dns.upstreams_by_domain[domain]]
        working = [each for each in listed if each not in failed]
        failing = [each for each in listed if each in failed]
        if len(working) == 1 and listed[0] in failed:
            working *= 2
        failing.sort(key=lambda each: found[each].grade, reverse=True)
        return tuple([each.address for each in (*working, *failing)])

    forwards = tuple(NamedAddresses(each.name, ordered(each.name)) for each in dns.forwards)
    return replace(dns, upstreams=ordered(""), forwards=forwards)


def names_in(domain: str) -> str:
    return f"names in {domain}" if domain else "names outside the VPN"


def remarks(dns: TunnelDns, found: Findings, failed: Failures) -> Iterator[Remark]:
    spare: dict[str, str] = {}
    for domain, addresses in dns.upstreams_by_domain.items():
        dead = {ip: why for ip in addresses if (why := failed.get(Upstream(domain, ip)))}
        if len(dead) < len(addresses):
            spare |= dead
            continue
        causes = (f"the upstream name server {ip} {why}" for ip, why in dead.items())
        yield UpstreamsFail(dns.service, names_in(domain), ", and ".join(causes))
    for address, why in spare.items():
        yield UpstreamFails(dns.service, address, why)
    yield from _without_internet(dns, found, failed)


def _without_internet(dns: TunnelDns, found: Findings, failed: Failures) -> Iterator[Remark]:
    """An upstream that has never had the internet does harm only beside one that has it."""
    in_use = (Upstream("", address) for address in dns.upstreams)
    working = {it.address: found[it] for it in in_use if it in found and it not in failed}
    resolving = [address for address, it in working.items() if it.grade is Grade.RESOLVES]
    for address, finding in working.items():
        if address in resolving:
            continue
        if resolving:
            yield UpstreamsDiffer(dns.service, address, resolving[0])
        else:
            yield UpstreamOffline(dns.service, address, finding.why)

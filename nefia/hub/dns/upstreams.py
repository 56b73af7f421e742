"""Asks name servers whether they work.

An office's resolver loses the internet. It still answers for the office, and from its cache, so a
query for a long-lived record proves nothing. nefia therefore asks for `OUTSIDE_NAMES`.

Another office's server has never had the internet, and fails the same queries while it works as
intended. So each upstream has a `Grade`, and fails only if that is below the best that it has had.
"""

from __future__ import annotations

import secrets
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

import trio
from msgspec.structs import replace

from nefia.api.remarks import Remark
from nefia.api.remarks.dns import UpstreamFails, UpstreamOffline, UpstreamsDiffer, UpstreamsFail
from nefia.base.clock import NodeClock
from nefia.hub.dns import messages
from nefia.hub.dns.messages import Resolved
from nefia.hub.peers.dns_names import is_in_domain
from nefia.state.records import NamedAddresses, TunnelDns

ATTEMPTS = 3
ANSWER_SECONDS = 1.0
MAX_ANSWER_BYTES = 4096

OUTSIDE_NAMES = ("www.microsoft.com", "www.apple.com", "s3.amazonaws.com")
"""Real names that content networks serve with a time to live of about 20 s or less. The majority
counts, since a filter may answer for one of them by itself, and one owner may have an outage."""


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


Findings = Mapping[Upstream, Finding]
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
    query = messages.query(name, messages.ADDRESS_TYPES[version])
    return await _exchange(clock, server, query, version)


async def _ask_zone(clock: NodeClock, server: str, domain: str) -> Resolved:
    return await _exchange(clock, server, messages.query(domain, messages.NAME_SERVERS), 4)


async def _exchange(clock: NodeClock, server: str, query: bytes, version: int) -> Resolved:
    family = trio.socket.AF_INET6 if ":" in server else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_DGRAM) as sock:
        await sock.connect((server, messages.DNS_PORT))
        for _ in range(ATTEMPTS):
            with clock.deadline_scope(clock.now() + ANSWER_SECONDS):
                await sock.send(query)
                packet = await sock.recv(MAX_ANSWER_BYTES)
                if answer := messages.parse_answer(packet, messages.id_of(query), version):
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

    async def examine_one(each: Upstream) -> None:
        if each.domain:
            found[each] = await _for_domain(clock, each)
        else:
            found[each] = await _for_outside_names(clock, each.address)

    async with trio.open_nursery() as nursery:
        for each in upstreams:
            nursery.start_soon(examine_one, each)
    return dict(sorted(found.items()))


async def _for_domain(clock: NodeClock, upstream: Upstream) -> Finding:
    try:
        answer = await _ask_zone(clock, upstream.address, upstream.domain)
    except OSError:
        return Finding(Grade.SILENT, "does not answer")
    if answer.error:
        return Finding(Grade.REFUSES, f"answers {answer.error}")
    return Finding(Grade.RESOLVES)


async def _for_outside_names(clock: NodeClock, server: str) -> Finding:
    answers: list[Resolved] = []

    async def send(query: bytes) -> None:
        with suppress(OSError):
            answers.append(await _exchange(clock, server, query, 4))

    address = messages.ADDRESS_TYPES[4]
    async with trio.open_nursery() as nursery:
        for name in OUTSIDE_NAMES:
            nursery.start_soon(send, messages.query(name, address))
    if len([each for each in answers if not each.error]) > len(OUTSIDE_NAMES) / 2:
        return Finding(Grade.RESOLVES)
    # A server without the internet may try for long, or refuse. It can answer one of these.
    if all(map(_is_refusal, answers)):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, messages.query("localhost", address, recurse=False))
            nursery.start_soon(send, messages.version_query())
    if not answers:
        return Finding(Grade.SILENT, "does not answer")
    if all(map(_is_refusal, answers)):
        return Finding(Grade.REFUSES, "answers REFUSED")
    return Finding(Grade.ANSWERS, "resolves no names of the internet")


def _is_refusal(answer: Resolved) -> bool:
    """A dnsmasq without upstreams says REFUSED too, but offers recursion."""
    return answer.error == "REFUSED" and not answer.offers_recursion


def failures(found: Findings, best: BestGrades) -> dict[Upstream, str]:
    """Return what each upstream does that does less than it should."""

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


def harmful(found: Findings, failed: Mapping[Upstream, str]) -> frozenset[Upstream]:
    """Return the failed upstreams that would spoil the answers of a working one in their list.

    dnsmasq asks all and passes on the first answer, and a broken upstream says SERVFAIL soonest. A
    silent one does no harm, and helps from the moment at which it is back.
    """
    served = {each.domain for each in found if each not in failed}
    return frozenset(
        each for each in failed if each.domain in served and found[each].grade is not Grade.SILENT
    )


def without(dns: TunnelDns, left_out: Container[Upstream]) -> TunnelDns:
    """The lists may have changed since their upstreams were examined, and none may become empty."""

    def rest(domain: str) -> tuple[str, ...]:
        listed = dns.upstreams_by_domain[domain]
        return tuple(ip for ip in listed if Upstream(domain, ip) not in left_out) or listed

    forwards = tuple(NamedAddresses(each.name, rest(each.name)) for each in dns.forwards)
    return replace(dns, upstreams=rest(""), forwards=forwards)


def names_in(domain: str) -> str:
    return f"names in {domain}" if domain else "names outside the VPN"


def remarks(dns: TunnelDns, found: Findings, failed: Mapping[Upstream, str]) -> Iterator[Remark]:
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


def _without_internet(
    dns: TunnelDns, found: Findings, failed: Mapping[Upstream, str]
) -> Iterator[Remark]:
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

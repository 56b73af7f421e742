"""Asks name servers whether they work.

The hub cannot count what the upstreams answer to the devices, since dnsmasq asks for them. So it
asks by itself, for the name servers of each upstream's domain.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.dns import UpstreamFails, UpstreamsFail
from nefia.base.clock import NodeClock
from nefia.hub.dns import messages
from nefia.hub.peers.dns_names import is_in_domain
from nefia.state.records import TunnelDns

ATTEMPTS = 3
ANSWER_SECONDS = 1.0
MAX_ANSWER_BYTES = 4096


class Upstream(NamedTuple):
    domain: str
    """Empty for all other names."""
    address: str


def upstreams_of(dns: TunnelDns) -> list[Upstream]:
    return [Upstream(domain, ip) for domain, ips in dns.upstreams_by_domain.items() for ip in ips]


def upstreams_for(name: str, dns: TunnelDns) -> tuple[str, ...]:
    domains = (each.name for each in dns.forwards if is_in_domain(name, each.name))
    return dns.upstreams_by_domain[max(domains, key=len, default="")]


async def is_domain_known(clock: NodeClock, dns: TunnelDns) -> bool:
    """Tell whether the devices' domain exists for the first upstream that answers."""
    for server in upstreams_for(dns.domain, dns):
        with suppress(OSError):
            return await ask(clock, server, dns.domain) == messages.NO_ERROR
    return False


async def ask(clock: NodeClock, server: str, name: str) -> int:
    """Return the response code. Raises TimeoutError for silence, and other OSErrors."""
    query = messages.query(name, messages.NAME_SERVERS)
    family = trio.socket.AF_INET6 if ":" in server else trio.socket.AF_INET
    with trio.socket.socket(family, trio.socket.SOCK_DGRAM) as sock:
        await sock.connect((server, messages.DNS_PORT))
        for _ in range(ATTEMPTS):
            with clock.deadline_scope(clock.now() + ANSWER_SECONDS):
                await sock.send(query)
                packet = await sock.recv(MAX_ANSWER_BYTES)
                if answer := messages.parse_answer(packet, messages.id_of(query), 4):
                    return answer.code
    raise TimeoutError


async def failures(clock: NodeClock, upstreams: Iterable[Upstream]) -> dict[Upstream, str]:
    """Return what each upstream does that does not work, such as "does not answer"."""
    found = {}

    async def check(each: Upstream) -> None:
        try:
            code = await ask(clock, each.address, each.domain)
        except OSError:
            found[each] = "does not answer"
            return
        if code not in (messages.NO_ERROR, messages.NO_SUCH_NAME):
            found[each] = f"answers {messages.RESPONSE_CODES.get(code, code)}"

    async with trio.open_nursery() as nursery:
        for each in upstreams:
            nursery.start_soon(check, each)
    return found


def warnings(dns: TunnelDns, failed: Mapping[Upstream, str]) -> Iterator[Remark]:
    spare: dict[str, str] = {}
    for domain, addresses in dns.upstreams_by_domain.items():
        dead = {ip: why for ip in addresses if (why := failed.get(Upstream(domain, ip)))}
        if len(dead) < len(addresses):
            spare |= dead
            continue
        names = f"names in {domain}" if domain else "names outside the VPN"
        causes = (f"the upstream name server {ip} {why}" for ip, why in dead.items())
        yield UpstreamsFail(dns.service, names, ", and ".join(causes))
    for address, why in spare.items():
        yield UpstreamFails(dns.service, address, why)

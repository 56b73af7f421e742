"""Finds out whether DNAT takes a port of the hub away, as k3s's ingress does with port 443.

Such a program has no socket, so the port looks free, and the hub listens on it in vain. A probe
would not do: a standby lacks the virtual IP, and a local packet does not pass PREROUTING. So this
reads the NAT rules, and follows the first packet of an arbitrary client through them.

It reports only what is certain. A rule with a match that it does not know diverts nothing.
"""

import json
import re
import shutil
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Any, Literal, TypeAlias

import trio
from attrs import frozen

from nefia.base.execute import Execute
from nefia.hub.gateway import iptables
from nefia.hub.gateway.chains import FAMILIES
from nefia.linux import nftables as nft

MAX_DEPTH = 16
"""The kernel allows no more nested jumps."""
_OPTIONS = {
    "-p": "protocol",
    "-d": "daddr",
    "-s": "saddr",
    "-i": "link",
    "--dport": "dport",
    "--dports": "dport",
    "--dst-type": "type",
}
_VERDICTS = {"DNAT": "dnat", "REDIRECT": "dnat", "RETURN": "return", "ACCEPT": "accept"}
_WORD = re.compile(r'"(?:[^"\\]|\\.)*"|\S+')
"""shlex would take a second for the rules of a large Kubernetes."""
_META = {"l4proto": "protocol", "iifname": "link", "iif": "link"}


@frozen
class Packet:
    """The first packet of a client that dials the hub."""

    protocol: Literal["tcp", "udp"]
    ip: IPv4Address | IPv6Address
    port: int
    links: Collection[str]
    """The interfaces on which it may arrive."""


@frozen
class Match:
    field: str
    values: Sequence[str]
    is_negated: bool = False

    def holds(self, packet: Packet) -> bool | None:
        """Return None if that cannot be told."""
        try:
            found = [self._is(value, packet) for value in self.values]
        except ValueError:  # It names a set, for example.
            return None
        return any(found) != self.is_negated

    def _is(self, value: str, packet: Packet) -> bool:
        match self.field:
            case "protocol" | "type":
                return value.lower() in (packet.protocol, "local")
            case "daddr":
                return packet.ip in ip_network(value, strict=False)
            case "saddr":
                return ip_network(value, strict=False).prefixlen == 0
            case "dport":
                first, _, last = value.partition(":")
                return int(first) <= packet.port <= int(last or first)
            case "link" if not value.startswith("@"):
                pattern = re.sub(r"\\[+*]$", ".*", re.escape(value))
                return any(re.fullmatch(pattern, link) for link in packet.links)
        raise ValueError(self.field)


@frozen
class Rule:
    matches: Sequence[Match]
    verdict: str
    """`dnat`, `jump`, `goto`, `return`, `accept`, or "" if the next rule follows."""
    target: str = ""
    """A chain, or the `address:port` of DNAT. Either part of that may be missing."""


Chains: TypeAlias = Mapping[str, Sequence[Rule]]


async def diversions(packets: Sequence[Packet], run: Execute) -> dict[Packet, str]:
    """For each packet that is diverted, return where to, and the command that shows the rule."""
    found = {}
    for version in {each.ip.version for each in packets}:
        for listing, start in await _listings(version):
            try:
                text = await run(listing, "")
                parse = _from_nft if listing[0] == "nft" else _from_iptables
                chains = await trio.to_thread.run_sync(parse, text, abandon_on_cancel=True)
            except OSError, ValueError, LookupError, TypeError, AttributeError:
                continue  # Another program's rules, in whatever form, must not stop the daemon.
            command = " ".join(word for word in listing if not word.startswith("--"))
            for packet in (each for each in packets if each.ip.version == version):
                rule = _follow(chains, start, packet)
                if rule and rule.verdict == "dnat" and _leads_away(rule.target, packet):
                    found[packet] = f"{rule.target} ({command} shows it)"
    return found


async def _listings(version: int) -> list[tuple[tuple[str, ...], str]]:
    """Return the commands that list other programs' NAT, each with the chain to start in."""
    name = iptables.NAMES[version]
    family = iptables.CHAINS[version].family
    found: list[tuple[tuple[str, ...], str]] = []
    if iptables.has_legacy_table(version, "nat"):
        found.append(((f"{name}-legacy-save", "-t", "nat"), "PREROUTING"))
    with suppress(OSError):
        nat_chains = partial(nft.base_chains, nft.PREROUTING, only_nat=True)
        for chain in await trio.to_thread.run_sync(nat_chains, abandon_on_cancel=True):
            if chain == (family, "nat", "PREROUTING") and shutil.which(f"{name}-nft"):
                found.append(((f"{name}-nft-save", "-t", "nat"), chain.name))
            elif chain.family in (family, nft.INET):
                table = (FAMILIES[chain.family], chain.table)
                found.append((("nft", "--json", "--terse", "list", "table", *table), chain.name))
    return found


def _follow(chains: Chains, name: str, packet: Packet, depth: int = 0) -> Rule | None:
    """Return the rule that decides, or None if the chain returns."""
    if depth >= MAX_DEPTH:
        return None
    for rule in chains.get(name, ()):
        results = [each.holds(packet) for each in rule.matches]
        if False in results:
            continue
        if None in results:
            if rule.verdict in ("return", "accept"):
                return Rule((), "accept")  # It may exempt the packet.
            continue
        if rule.verdict in ("dnat", "accept"):
            return rule
        if rule.verdict in ("jump", "goto") and (
            decided := _follow(chains, rule.target, packet, depth + 1)
        ):
            return decided
        if rule.verdict in ("goto", "return"):
            break
    return None


def _leads_away(target: str, packet: Packet) -> bool:
    ips = ("", str(packet.ip), f"[{packet.ip}]")
    return target not in (*ips, *(f"{ip}:{packet.port}" for ip in ips))


def _from_iptables(text: str) -> Chains:
    chains = defaultdict(list)
    for line in text.splitlines():
        if line.startswith("-A "):
            _, name, *words = _WORD.findall(line)
            chains[name].append(_iptables_rule(words))
    return chains


def _iptables_rule(words: Sequence[str]) -> Rule:
    matches = []
    verdict = target = ""
    is_negated = False
    rest = iter(words)
    for word in rest:
        if word in ("-m", "--comment"):
            next(rest, "")
        elif word in ("-j", "-g"):
            name = next(rest, "")
            verdict = _VERDICTS.get(name, "jump" if word == "-j" else "goto")
            target = "" if name in _VERDICTS else name
        elif word in ("--to-destination", "--to-ports") and verdict == "dnat":
            target = next(rest, "") if word == "--to-destination" else f":{next(rest, '')}"
        elif word in _OPTIONS:
            matches.append(Match(_OPTIONS[word], next(rest, "").split(","), is_negated))
        elif word != "!" and not verdict:
            matches.append(Match("unknown", [word]))
        is_negated = word == "!"
    return Rule(matches, verdict, target)


def _from_nft(text: str) -> Chains:
    chains = defaultdict(list)
    for entry in json.loads(text)["nftables"]:
        if rule := entry.get("rule"):
            chains[rule["chain"]].append(_nft_rule(rule["expr"]))
    return chains


def _nft_rule(statements: Sequence[dict[str, Any] | str]) -> Rule:
    matches: list[Match] = []
    for each in statements:
        # nft prints a statement that has no form in JSON as a string.
        [(kind, body)] = each.items() if isinstance(each, dict) else [("unknown", each)]
        match kind, body:
            case "match", dict():
                matches += _nft_matches(body)
            case "jump" | "goto", {"target": chain}:
                return Rule(matches, kind, chain)
            case "return" | "accept", _:
                return Rule(matches, kind)
            case "dnat" | "redirect", dict() if all(
                isinstance(body.get(key, ""), str | int) for key in ("addr", "port")
            ):
                ip = body.get("addr", "")
                ip = f"[{ip}]" if ":" in ip else ip
                return Rule(matches, "dnat", f"{ip}:{body['port']}" if "port" in body else ip)
            case "counter" | "log", _:
                pass
            case _:
                matches.append(Match("unknown", [kind]))
    return Rule(matches, "")


def _nft_matches(body: dict[str, Any]) -> Iterator[Match]:
    field = "unknown"
    match body["left"]:
        case {"payload": {"field": "dport", "protocol": protocol}}:
            field = "dport"
            if protocol != "th":
                yield Match("protocol", [protocol])
        case {
            "payload": {"field": "daddr" | "saddr" | "protocol" as name, "protocol": "ip" | "ip6"}
        }:
            field = name
        case {"meta": {"key": "nfproto"}} if body["right"] in ("ipv4", "ipv6"):
            everything = "0.0.0.0/0" if body["right"] == "ipv4" else "::/0"
            yield Match("daddr", [everything], body["op"] == "!=")
            return
        case {"meta": {"key": key}}:
            field = _META.get(key, field)
        case {"fib": {"result": "type", "flags": ["daddr"]}}:
            field = "type"
    if body["op"] not in ("==", "!=", "in"):
        field = "unknown"
    yield Match(field, [*_nft_values(body["right"])], body["op"] == "!=")


def _nft_values(right: Any) -> Iterator[str]:
    match right:
        case {"set": list(members)}:
            for member in members:
                yield from _nft_values(member)
        case {"range": [first, last]}:
            yield f"{first}:{last}"
        case {"prefix": {"addr": ip, "len": length}}:
            yield f"{ip}/{length}"
        case _:
            yield str(right)

"""Reads one table as iptables-save prints it. ufw, Docker and fail2ban write such rules."""

import re
import shlex
from collections import defaultdict
from collections.abc import Container, Iterator
from ipaddress import ip_network

from nefia.hub.dns.firewall import path
from nefia.hub.dns.firewall.path import Match, Numbers, Passage, Query, RuleAction, Step

INPUT = "INPUT"
_VERDICTS = {
    "ACCEPT": RuleAction.ACCEPT,
    "DROP": RuleAction.DROP,
    "REJECT": RuleAction.DROP,
    "RETURN": RuleAction.RETURN,
    "NFQUEUE": RuleAction.UNKNOWN,
    "QUEUE": RuleAction.UNKNOWN,
}
"""Any other target, such as LOG, lets the packet go on."""
_HOLD = ("--comment", "--limit", "--limit-burst")
_NEVER_HOLD = ("-f", "--rt-type")
"""A query is no fragment, and has no routing header."""
_MODULES = (
    "udp",
    "tcp",
    "multiport",
    "conntrack",
    "state",
    "addrtype",
    "pkttype",
    "comment",
    "limit",
)
"""The modules that test nothing besides their options."""
_PROPERTIES = {"--ctstate": "NEW", "--state": "NEW", "--dst-type": "LOCAL", "--pkt-type": "unicast"}
"""What a query is, for each option that takes a list of names."""
_NUMBERS = {"udp": "17", "tcp": "6"}


def has_input(saved: str) -> bool:
    """For a table that nft has written, iptables-save may print only a comment."""
    return f"\n:{INPUT} " in saved


def passage(saved: str, query: Query) -> Passage:
    policies = dict(re.findall(r"(?m)^:(\S+) (\S+)", saved))
    rules = defaultdict(list)
    for chain, rule in re.findall(r"(?m)^-A (\S+) (.*)", saved):
        rules[chain].append(rule)

    def steps_of(chain: str) -> Iterator[Step]:
        for rule in rules[chain]:
            yield from _steps(shlex.split(rule), policies, query)

    try:
        return path.follow(steps_of, INPUT, _VERDICTS[policies[INPUT]])
    except LookupError, ValueError:
        return Passage.UNKNOWN


def _steps(words: list[str], chains: Container[str], query: Query) -> Iterator[Step]:
    """Yield the rule's step, unless it has no verdict."""
    matches = []
    for is_negated, option, value in _options(words):
        if option not in ("-j", "-g"):
            match = _holds(option, value, query)
            matches.append(path.negated(match) if is_negated else match)
            continue
        if value in chains:
            yield Step(
                path.all_of(matches), RuleAction.JUMP if option == "-j" else RuleAction.GOTO, value
            )
        elif value in _VERDICTS:
            yield Step(path.all_of(matches), _VERDICTS[value])
        return


def _options(words: list[str]) -> Iterator[tuple[bool, str, str]]:
    """Yield whether each option is negated, its name, and the word after it."""
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if word.startswith("-") and before != "--comment":
            yield before == "!", word, after


def _holds(option: str, value: str, query: Query) -> Match:
    match option:
        case "-i" if value.endswith("+"):
            return query.interface.startswith(value[:-1])
        case "-i":
            return query.interface == value
        case "-p":
            return value in ("all", query.protocol, _NUMBERS[query.protocol])
        case "-s":
            return query.sources.are_within(Numbers.of_network(ip_network(value)))
        case "-d":
            return query.address in ip_network(value)
        case "--dport" | "--dports":
            return _has_ports(value, path.DESTINATION_PORT)
        case "--sport" | "--sports":
            return _has_ports(value, path.SOURCE_PORTS)
        case _ if option in _PROPERTIES:
            return _PROPERTIES[option] in value.split(",")
        case "-m" if value in _MODULES:
            return True
    if option in _HOLD:
        return True
    return False if option in _NEVER_HOLD else None


def _has_ports(listed: str, ports: Numbers) -> Match:
    ranges = (each.split(":") for each in listed.split(","))
    return path.any_of(ports.are_within(Numbers(int(it[0]), int(it[-1]))) for it in ranges)

"""Reads one table as `nft --json` lists it (libnftables-json(5)). firewalld writes such rules."""

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import Any, TypeAlias

from nefia.hub.dns.firewall import path
from nefia.hub.dns.firewall.path import Match, Numbers, Passage, Query, RuleAction, Step

Value: TypeAlias = "Numbers | set[str | int] | list[Value] | None"
"""What the query has in a field: numbers, the spellings of a name, or the parts of a
concatenation. None if nefia does not know the field."""

_VERDICTS = {
    "accept": RuleAction.ACCEPT,
    "drop": RuleAction.DROP,
    "reject": RuleAction.DROP,
    "return": RuleAction.RETURN,
    "jump": RuleAction.JUMP,
    "goto": RuleAction.GOTO,
    "queue": RuleAction.UNKNOWN,
}
_GO_ON = ("counter", "log", "mangle", "continue", "ct helper")
"""The statements that neither test nor decide."""
_NUMBERS = {"udp": 17, "tcp": 6}
_IP_HEADERS = {4: "ip", 6: "ip6"}


def passage(listing: str, base: str, query: Query) -> Passage:
    try:
        return _passage(json.loads(listing)["nftables"], base, query)
    except LookupError, ValueError, TypeError:
        return Passage.UNKNOWN


def _passage(objects: list[dict[str, Any]], base: str, query: Query) -> Passage:
    policy = RuleAction.ACCEPT
    rules = defaultdict(list)
    sets = {}
    for each in objects:
        match each:
            case {"table": {"flags": flags}} if "dormant" in flags:
                return Passage.OPEN
            case {"chain": {"name": name, "policy": "drop"}} if name == base:
                policy = RuleAction.DROP
            case {"rule": {"chain": chain, "expr": statements}}:
                rules[chain].append(statements)
            case {"set": named} | {"map": named}:
                sets[f"@{named['name']}"] = named.get("elem", [])
    reader = _Reader(query, sets)
    return path.follow(
        lambda chain: (step for rule in rules[chain] for step in reader.steps(rule)), base, policy
    )


class _Reader:
    def __init__(self, query: Query, sets: Mapping[str, list[Any]]) -> None:
        self._query = query
        self._sets = sets
        protocol: Value = {query.protocol, _NUMBERS[query.protocol]}
        self._fields: dict[str, Value] = {
            "meta iif": {query.interface},
            "meta iifname": {query.interface},
            "meta nfproto": {f"ipv{query.address.version}"},
            "meta l4proto": protocol,
            "meta pkttype": {"host", "unicast"},
            "ct state": {"new"},
            "ct status": set(),
            "protocol": protocol,
            "nexthdr": protocol,
            "saddr": query.sources,
            "daddr": query.destination,
            "sport": path.SOURCE_PORTS,
            "dport": path.DESTINATION_PORT,
        }

    def steps(self, statements: list[dict[str, Any]]) -> Iterator[Step]:
        """Yield a rule's step, or one for each element of its verdict map."""
        applies: Match = True
        for statement in statements:
            [(name, content)] = statement.items()
            if name in _VERDICTS:
                yield _step(applies, statement)
            elif name == "vmap":
                for key, verdict in self._elements(content["data"]):
                    if "continue" not in verdict:
                        holds = self._compare(content["key"], "==", key)
                        yield _step(path.all_of([applies, holds]), verdict)
            elif name == "xt":  # An extension of iptables may be a condition or a verdict.
                yield Step(applies, RuleAction.UNKNOWN)
            elif name == "match":
                holds = self._compare(content["left"], content["op"], content["right"])
                applies = path.all_of([applies, holds])
            elif name == "limit":  # The devices stay within it.
                applies = path.all_of([applies, not content.get("inv")])
            elif name not in _GO_ON:
                applies = path.all_of([applies, None])

    def _compare(self, left: Any, operator: str, right: Any) -> Match:
        if self._lacks_header(left):
            return False
        if operator not in ("==", "in", "!="):
            return None
        value = self._value(left)
        found = path.any_of(_is(value, each) for each in self._elements(right))
        return path.negated(found) if operator == "!=" else found

    def _lacks_header(self, field: Any) -> bool:
        """`tcp dport != 22` holds for no UDP packet."""
        match field:
            case {"payload": {"protocol": header}}:
                own = _IP_HEADERS[self._query.address.version], self._query.protocol, "th"
                return header not in own
            case {"concat": parts} | {"&": parts}:
                return any(map(self._lacks_header, parts))
        return False

    def _value(self, field: Any) -> Value:
        match field:
            case {"concat": parts}:
                return [*map(self._value, parts)]
            case {"meta": {"key": key}}:
                return self._fields.get(f"meta {key}")
            case {"ct": {"key": key}}:
                return self._fields.get(f"ct {key}")
            case {"payload": {"field": name}}:
                return self._fields.get(name)
            case {"fib": {"result": "type", "flags": ["daddr"]}}:
                return {"local"}
        return None

    def _elements(self, operand: Any) -> list[Any]:
        match operand:
            case {"set": [*elements]} | [*elements]:
                return elements
            case {"set": element}:
                return [element]
            case str() if operand.startswith("@"):
                return self._sets[operand]
        return [operand]


def _step(applies: Match, statement: dict[str, Any]) -> Step:
    [(name, content)] = statement.items()
    return Step(applies, _VERDICTS[name], content["target"] if name in ("jump", "goto") else "")


def _is(value: Value, element: Any) -> Match:
    match value, element:
        case _, {"elem": {"val": inner}}:
            return _is(value, inner)
        case list(parts), {"concat": others}:
            return path.all_of(map(_is, parts, others, strict=False))
        case set(names), str() if element.endswith("*"):
            return any(str(each).startswith(element[:-1]) for each in names)
        case set(names), str() | int():
            return element in names
        case Numbers() as numbers, _:
            return numbers.are_within(_numbers(element))
    return None


def _numbers(element: Any) -> Numbers:
    match element:
        case {"range": [first, last]}:
            return Numbers(_numbers(first).first, _numbers(last).last)
        case {"prefix": {"addr": address, "len": length}}:
            return Numbers.of_network(ip_network(f"{address}/{length}"))
    number = element if isinstance(element, int) else int(ip_address(element))
    return Numbers(number, number)

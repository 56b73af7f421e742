"""Joins rules into the entries in which people write them.

A file or a form has "staff may reach wiki and git on 80/tcp and 443/tcp". The policy stores a rule
for each target and port, so that is four rules. `entries_of` makes them one entry again.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

from nefia.api.hub.access import in_short, parse_ports
from nefia.api.hub.access_policy import WrittenRule


class RuleEntry(NamedTuple):
    """The rules for each of some targets on each of some ports."""

    group: str
    to: tuple[str, ...]
    ports: tuple[str, ...] = ()
    """Empty for all protocols."""
    excluded: tuple[str, ...] = ()
    comment: str = ""

    @property
    def rules(self) -> tuple[WrittenRule, ...]:
        pairs = product(self.to, self.ports or ("",))
        return tuple([WrittenRule(self.group, *it, self.excluded, self.comment) for it in pairs])

    @property
    def places(self) -> str:
        """Such as `office except payroll`."""
        text = ", ".join(map(in_short, self.to))
        if self.excluded:
            text += f" except {' and '.join(map(in_short, self.excluded))}"
        return text

    @property
    def ports_in_order(self) -> str:
        return ", ".join(sorted(self.ports, key=parse_ports))

    def __str__(self) -> str:
        text = f"{self.group} may reach {self.places}"
        return f"{text} on {self.ports_in_order}" if self.ports else text


def entries_of(rules: Iterable[WrittenRule]) -> list[RuleEntry]:
    """Join the rules that differ only in their ports, and then those that differ only in targets.

    A rule for all ports stays apart from the rules for some.
    """
    ports: defaultdict[tuple[RuleEntry, bool], list[str]] = defaultdict(list)
    for rule in rules:
        entry = RuleEntry(rule.group, (rule.to,), (), rule.excluded, rule.comment)
        ports[entry, bool(rule.ports)].append(rule.ports)
    targets: defaultdict[RuleEntry, list[str]] = defaultdict(list)
    for (entry, has_ports), some in ports.items():
        targets[entry._replace(to=(), ports=tuple(some) if has_ports else ())] += entry.to
    return [entry._replace(to=tuple(some)) for entry, some in targets.items()]

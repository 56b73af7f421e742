"""Finds the networks that a tunnel's routes and access rules name.

Only those may open connections to its devices, where nefia has turned forwarding on. A laptop with
a full tunnel answers anybody, so a route to everything must not let the hub's neighbours in.
"""

from collections.abc import Iterable

from nefia.api.hub import access as api
from nefia.hub.access.spans import Spans
from nefia.state.records import AccessPolicy, flatten

MIN_PREFIX = 4
"""A wider network stands for a default route, as do 0.0.0.0/1 with 128.0.0.0/1, and 2000::/3."""


def named_networks(routes: Iterable[str], policy: AccessPolicy) -> Spans:
    """`routes` are those in the devices' files. A rule does not name its exceptions."""
    rules = {rule for of_group in flatten(policy).by_group.values() for rule in of_group}
    by_rules = Spans.union(
        Spans.of_networks([rule.to]) - Spans.of_networks(rule.excluded)
        for rule in rules
        if names_network(rule.to)
    )
    return by_rules | Spans.of_networks(filter(names_network, routes))


def names_network(target: str) -> bool:
    return api.is_network(target) and int(target.partition("/")[2]) >= MIN_PREFIX

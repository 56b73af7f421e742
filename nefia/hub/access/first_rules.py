"""The access rules with which a new hub starts: its devices reach what their files route to.

A route in a file is no limit, since whoever has the file can add another.
"""

from collections.abc import Iterable

from nefia.api.hub.access import ANY, OF_GROUP, Rule
from nefia.api.hub.access_policy import Policy, WrittenRule
from nefia.config.tunnel.client_routes import EVERYTHING, PRIVATE_NETWORKS, is_within
from nefia.hub.access.targets import DNS_PORT

GROUP = "staff"
DEFAULT = OF_GROUP + GROUP
ANYTHING = (Rule(ANY),)


def rules_for(
    tunnel_networks: Iterable[str], routes: Iterable[str] | None, dns: Iterable[str] | None
) -> tuple[Rule, ...]:
    """Return the rules that open what a file with these settings routes to."""
    networks = sorted({*tunnel_networks, *(routes or ())})
    if all(each in networks for each in EVERYTHING):
        return ANYTHING
    rules = [Rule(each) for each in networks]
    for server in dns or ():  # A file gets a route to each private name server.
        if is_within(server, PRIVATE_NETWORKS) and not is_within(server, networks):
            rules += [Rule(server, f"{DNS_PORT}/udp"), Rule(server, f"{DNS_PORT}/tcp")]
    return tuple(rules)


def first_policy(rules: tuple[Rule, ...]) -> Policy | None:
    """Return the policy that gives these rules to staff, and to the devices without a group.

    Return None for a full tunnel, which leaves nothing to restrict.
    """
    if rules == ANYTHING:
        return None
    written = tuple(WrittenRule(GROUP, each.to, each.ports or "") for each in rules)
    return Policy(default=DEFAULT, rules=written)

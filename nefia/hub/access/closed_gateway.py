"""Notices a gateway whose access rules open nothing behind it.

A new hub's rules open what its devices' files route to. A peer that is added by its public key has
a file that nefia never sees, so the rules open only the tunnel's own network.
"""

from collections.abc import Iterable

from nefia.api.hub import access as api
from nefia.api.remarks.access import NothingBehindGateway
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.access import first_rules, targets
from nefia.hub.access.spans import Spans
from nefia.state.records import AccessPolicy, FlatRule, flatten


def warning(
    service: str, hub: TunnelFile, policy: AccessPolicy, usual_routes: Iterable[str] | None
) -> NothingBehindGateway | None:
    """Return the warning that applies if this tunnel is a gateway."""
    if not policy.is_restricted:
        return None
    own = Spans.of_networks(str(each.network) for each in hub.addresses)
    if usual_routes is not None and not Spans.of_networks(usual_routes) - own:
        return None  # The operator has said that the devices need only each other.
    rules = {rule for of_group in flatten(policy).by_group.values() for rule in of_group}
    if any(_leads_beyond(rule, own) for rule in rules):
        return None
    return NothingBehindGateway(service, api.named_group(policy.default) or first_rules.GROUP)


def _leads_beyond(rule: FlatRule, own: Spans) -> bool:
    """A name server alone is of no use, so its rule does not count."""
    if targets.named_port(rule) == targets.DNS_PORT:
        return False
    if api.is_network(rule.to):
        return bool(Spans.of_networks([rule.to]) - own)
    return rule.to in (api.ANY, api.INTERNET)

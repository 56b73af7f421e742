"""Finds the devices that get a tunnel's default only because somebody has forgotten their group.

Gina's laptop is in `contractors`. She gets a phone, and nobody gives it a group. With the default
`any`, the phone would reach all that her laptop must not. So a device that comes into such a state
loses the default, and reaches nothing (`Tunnels.keeping_from_default`). A device keeps its access,
with a fault in status, if it was in that state before feature level 11, or gets there by a change
of the rules or of `openid.groups`. One such change could otherwise cut off all staff for good.

Log entries ask these functions, so a change needs a new feature level.
"""

from collections.abc import Iterable

from nefia.api.hub.access import ANY
from nefia.api.hub.people import LOST
from nefia.state.records import FlatRule, TunnelAccess


def default_opens_more(access: TunnelAccess, groups: Iterable[str]) -> bool:
    """Tell whether the default has a rule that one of the groups of a person's devices lacks."""
    of_default = _bare(access.rules_of(""))
    for group in set(groups) - {"", LOST}:
        of_group = _bare(access.rules_of(group))
        if FlatRule(ANY) not in of_group and of_default - of_group:
            return True
    return False


def _bare(rules: Iterable[FlatRule]) -> set[FlatRule]:
    return {FlatRule(each.to, each.ports, each.excluded) for each in rules}

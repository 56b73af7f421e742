"""Says what a change makes whom gain and lose, in the policy's names.

A change of the policy gives groups other rules. A change of a device's group gives the device
another group's rules. Both are a `Shift` between two policies, so `outcome_of` answers for both.
"""

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from nefia.api.hub.access_answers import MAX_DIFFERENCES, AccessDifference, GuardedGain
from nefia.hub.access.guarded import guarded_gains
from nefia.hub.access.questions import Difference, Shift, differences, fair_share
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import Wording
from nefia.state.records import AccessPolicy


class Outcome(NamedTuple):
    differences: list[Difference]
    """The gains and then the losses. If there are too many, each group has its share."""
    shown: list[AccessDifference]
    """The same in words."""
    more_differences: int
    guarded: tuple[GuardedGain, ...]
    """The guarded addresses within all gains, even within those that are left out."""
    has_more_guarded: bool


def outcome_of(
    terrain: Terrain,
    before: AccessPolicy,
    after: AccessPolicy,
    shifts: Iterable[Shift],
    *,
    most_differences: int = MAX_DIFFERENCES,
    most_guarded: int = MAX_DIFFERENCES,
) -> Outcome:
    found = differences(terrain, before, after, shifts)
    first = fair_share(found, most_differences)
    wording = Wording(terrain, after, before)
    all_guarded = guarded_gains(terrain, before, after, found)
    guarded = tuple(islice(all_guarded, most_guarded))
    return Outcome(
        differences=first,
        shown=[each.shown(wording) for each in first],
        more_differences=len(found) - len(first),
        guarded=guarded,
        has_more_guarded=any(all_guarded),
    )

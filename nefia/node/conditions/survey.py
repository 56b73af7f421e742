"""What the leader knows of the present, beyond what the history says."""

from collections.abc import Mapping

from attrs import field, frozen

from nefia.api.history import ConditionKey
from nefia.state.cluster.conditions import LocatedCondition


@frozen
class Survey:
    """The history lags on purpose: a beginning has to last, and an end may be held back.

    An open condition that is in neither field cannot be checked now. Its member is down, or this
    leader's detector has only just started. On a follower, both are empty.
    """

    holding: Mapping[ConditionKey, LocatedCondition] = field(factory=dict)
    """All that holds now, whether it is recorded or not."""
    gone: frozenset[ConditionKey] = frozenset()
    """The open conditions that are known not to hold now."""

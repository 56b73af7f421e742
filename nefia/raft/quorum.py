"""Quorum arithmetic. It counts voters, never messages."""

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from enum import Enum


def majority(voters: Collection[str]) -> int:
    """Return the size of a majority of `voters`."""
    return len(voters) // 2 + 1


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def vote_result(voters: AbstractSet[str], votes: Mapping[str, bool]) -> VoteResult:
    """Tally `votes`, which maps node ids to their answers. Non-voters are ignored."""
    granted = sum(votes.get(voter) is True for voter in voters)
    refused = sum(votes.get(voter) is False for voter in voters)
    if granted >= majority(voters):
        return VoteResult.WON
    if refused > len(voters) - majority(voters):
        return VoteResult.LOST
    return VoteResult.PENDING


def agreed_value(voters: AbstractSet[str], values: Mapping[str, int]) -> int:
    """Return the largest value that a majority has reached. A missing value counts as 0.

    For match indexes this is the index that a majority has stored (paper 5.3). For acknowledged
    rounds it is the newest round that a majority has answered (6.4).
    """
    if not voters:
        return 0
    ranked = sorted((values.get(voter, 0) for voter in voters), reverse=True)
    return ranked[majority(voters) - 1]

"""Decides what follows when the provider does not vouch for a person."""

from __future__ import annotations

from typing import Literal

MANY = 10
"""So many refusals in one round are suspect, however many people the provider has vouched for."""


def verdict(
    *, is_refusal: bool, may_be_spent: bool, refused: int, vouched: int, grace_left_ms: float
) -> Literal["suspend", "grace", "warn"]:
    """`refused` and `vouched` count the people of one round.

    A provider refuses a blocked person in the same words as a token that it has replaced, and some
    do so for everybody while their directory is down. Such a doubt delays a suspension, but does
    not prevent it.
    """
    if not is_refusal:
        return "warn"
    are_many = refused >= min(MANY, max(2, vouched))
    return "grace" if (may_be_spent or are_many) and grace_left_ms > 0 else "suspend"

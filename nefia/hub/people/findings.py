"""The states in which a recheck leaves a person, and the risk that follows. It is pure.

The leader keeps at most one *finding* about a person. A good answer ends it, and so does a sign-in
with a token, unless it repeats the held loss. A new leader has none until its first round.

| the last check                     | finding    | access ends at the first round after |
|------------------------------------|------------|--------------------------------------|
| took nothing away, or was applied  | none       |                                      |
| had no token to ask with           | `NoToken`  | the deadline, if anybody can sign in |
| got no usable answer               | `Failed`   | that deadline, except in an outage   |
| showed a loss that may be a fault  | `HeldLoss` | the end of the grace                 |

The deadline is no part of a finding, because it is replicated (`deadlines`), and outlasts failovers
and outages. `verdict` tells from a whole round whether a loss may be a fault, and whether there is
an outage.
"""

from typing import NamedTuple, TypeAlias

from attrs import frozen

from nefia.api.hub.rechecks import ProviderAnswer, Risk
from nefia.state.records import Identity


class Loss(NamedTuple):
    """An answer of the provider's that takes access from a person."""

    risk: Risk
    detail: str = ""
    answer: ProviderAnswer | None = None
    """The answer, if it has claims. Without any, the person is refused."""


@frozen
class NoToken:
    pass


@frozen
class Failed:
    cause: str


@frozen
class HeldLoss:
    loss: Loss
    ends_ms: int
    """When its grace ends."""


Finding: TypeAlias = NoToken | Failed | HeldLoss


class AtRisk(NamedTuple):
    """Somebody who is about to lose access, or has lost it for lack of a sign-in."""

    who: Identity
    risk: Risk
    ends_ms: int
    detail: str = ""


def risk_of(
    who: Identity, *, standing: str, finding: Finding | None, deadline_ms: int | None, now_ms: int
) -> AtRisk | None:
    """Somebody whom an administrator keeps out is at no risk."""
    if isinstance(finding, HeldLoss):
        held = AtRisk(who, finding.loss.risk, finding.ends_ms, finding.loss.detail)
        return held if standing == "active" else None
    if deadline_ms is None:
        return None
    if standing == "active":
        return AtRisk(who, "unchecked", deadline_ms)
    if standing == "refused" and deadline_ms <= now_ms:
        return AtRisk(who, "lapsed", deadline_ms)
    return None

"""The input and the output of `rule.decide`. `evidence` draws the picture."""

import math

from attrs import evolve, field, frozen

from nefia.api.remarks import Cause
from nefia.raft.leader_preference import Ability, Eligibility, FailedChecks
from nefia.state.cluster.placement import Strikes


@frozen
class Voter:
    """What the leader knows of one voter, or of itself. The defaults describe a sound voter."""

    node_id: str
    eligibility: Eligibility
    """Its ability, priority, drift and failed checks.

    `Eligibility.fitness` orders voters by ability alone: fit, suspect, unfit, drained, witness.
    Among unfit voters, the failed checks count as well. Priority and drift are no part of it.
    """

    # Its link and its log.

    is_heard: bool = True
    """True if it answers the leader, or the voter `via`. The rule ignores any other voter.

    A link that loses large messages, or is too slow to keep up a lease, counts as none.
    """
    via: str = ""
    """The voter that reaches it although the leader does not (`detours`), or ""."""
    is_caught_up: bool = True
    """True if it answers the leader itself, lacks at most the newest entries, and has reported the
    result of its checks. A switchover to it could begin now."""
    match_index: int = 0
    """How far its log is known to equal the leader's."""
    steady_seconds: float = 0.0
    """For how long it has been caught up, and at least as fit as the leader, without a break.

    A cut as long as a lease is a break. The count also starts again with each new leader.
    """

    # What it has shown in a survey (`reach`).

    obstacle: Cause | None = None
    """Why it could not commit if it led, such as an MTU black hole or a stalled disk."""
    offers: tuple[int, ...] = ()
    """What the cluster would gain if the leader resigned in favour of this voter.

    Suppose that this voter led. This is the fitness of the best node in the majority that would
    follow it, without the present leader. So a witness offers the fitness of the server that it
    reaches, to which it would pass the lead on.

    It is empty unless the leader has a `Picture.failure` that this voter has shown not to share.
    An empty offer is less than any fitness.
    """

    # Its past (`records`).

    strikes: Strikes = field(factory=Strikes)
    is_passed_over: bool = False
    """True if its priority is ignored until the next failure.

    An operator has moved the lead away from it, and a failback would undo that. Or it has given up
    on a service that now runs elsewhere, and nothing shows that it is repaired.
    """
    has_overtaken: bool = False
    """True if its priority has been above the leader's ever since a weighted check failed there.

    It is false for a voter that came first only later, for example when its own check recovered.
    """
    given_up: frozenset[str] = frozenset()
    """The services with `on_failure: auto` that it has given up on."""

    # Its `can_run` checks.

    cannot_run: frozenset[str] = frozenset()
    """The companions whose check fails now, as that of a name server does without dnsmasq.

    An operator's `can_run` never counts here. It makes the voter unfit, or is only a preference.
    """
    latest: FailedChecks | None = None
    """The checks that failed in their very last run, or None if that is unknown.

    `eligibility` changes only after several failures in a row. When a shared router dies, the
    leader may reach that number first, but the last run has already failed here too.
    """
    is_rechecking: bool = False
    """True while its `latest` and the leader's cannot be compared: one of the two has a new result,
    and the other has not run its own checks since."""


@frozen
class Picture:
    """The cluster, as its leader sees it at the cluster time `now_ms`."""

    leader: Voter
    others: tuple[Voter, ...]
    now_ms: int = 0
    failure: Cause | None = None
    """Set if the leader cannot commit, or cannot run its services steadily (`failures`)."""
    is_only_slow: bool = False
    """True if that failure is a disk that works, but more slowly than a majority's."""
    to_move: frozenset[str] = frozenset()
    """The services with `on_failure: auto` that keep failing on this leader."""
    companions: frozenset[str] = frozenset()
    """The services that only accompany another one, as a name server does its tunnel."""
    has_yielded: bool = False
    """True if a service with `on_failure: yield` has failed here since all services last ran."""
    has_undeclared_data: bool = False
    """True if a unit writes outside its declared directories here, which a move leaves behind."""
    is_cheap_to_move: bool = False
    """True if no services but virtual IPs and hooks run here, so a move interrupts no work."""
    onward: str = ""
    """The voter that the previous leader has just chosen but could not reach, or "".

    This leader is then only the middle of a detour.
    """

    @property
    def has_trouble(self) -> bool:
        """True if the leader is ineligible, or a failed service should move."""
        has_failed_service = bool(self.to_move) or self.has_yielded
        return has_failed_service or not self.leader.eligibility.ability.is_eligible

    @property
    def voters(self) -> list[Voter]:
        """The other voters that are heard, each as this leader should judge it.

        Suppose that the name server keeps failing on the leader, and that a voter has no dnsmasq.
        That voter is fit only because it has not tried, so here it is as suspect as the leader.
        """
        heard = [voter for voter in self.others if voter.is_heard]
        return [_as_suspect(it) if it.cannot_run & self.leader.given_up else it for it in heard]


def _as_suspect(voter: Voter) -> Voter:
    ability = min(voter.eligibility.ability, Ability.SUSPECT)
    return evolve(voter, eligibility=evolve(voter.eligibility, ability=ability))


@frozen
class Move:
    """The decision to make way now."""

    to: Voter
    cause: Cause
    is_resignation: bool = False
    """True for a resignation, and false for a switchover."""

    def __str__(self) -> str:
        return f"It makes way for {self.to.node_id}: {self.cause}."


@frozen
class Stay:
    """The decision to go on leading, for now."""

    awaited: Voter | None = None
    """The voter that would do better, if there is one."""
    seconds: float = 0.0
    """How long that voter still has to wait. With 0, it only has to catch up or check again."""

    def __str__(self) -> str:
        if self.awaited is None:
            return "It stays, because no other node has shown that it would do better."
        when = (
            f"in about {math.ceil(self.seconds)} s" if self.seconds else "once that node is ready"
        )
        return f"It makes way for {self.awaited.node_id} {when}."

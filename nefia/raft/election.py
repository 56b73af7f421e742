"""Elections, from the candidate's side and the voter's (paper 5.2, 5.4.1; pre-vote 9.6).

Two rules protect a working leader. A node that hears a leader grants no vote (leader stickiness,
4.2.3), and a node raises its term only after a majority of pre-votes says that it could win.

An election takes as long as its slowest disk, so no timer ends it. A candidate that times out asks
for pre-votes again, but the votes of its term count until it has won those. A node that is storing
a term, vote or tenure neither campaigns nor grants a pre-vote. It then backs off for longer than
that has taken, and a candidate also refuses its rivals meanwhile. No lease depends on these times.

A vote also says how much is left of the last leader's *tenure*: the time for which its services may
still run (`timing`). A voter's *rank* is its place among the preferred leaders
(`leader_preference`).
"""

import math
from random import Random

from attrs import define, evolve, field

from nefia.api.remarks import Cause, causes
from nefia.raft.configuration import Configuration
from nefia.raft.effects import Role
from nefia.raft.leader_preference import UNKNOWN, best_first, is_second_choice, should_defer
from nefia.raft.messages import PreVote, PreVoteReply, RequestVote, Resigned, TimeoutNow, VoteReply
from nefia.raft.quorum import VoteResult, vote_result
from nefia.raft.timing import (
    EAGER_RETRY_SECONDS,
    ELECTION_SPREAD,
    FIRST_CHOICE_SPREAD,
    GRANT_HOLD_SECONDS,
    OTHERS_SPREAD,
    QUICK_RETRIES,
    RANK_JITTER_SECONDS,
    RANK_STAGGER_SECONDS,
    RETRY_SECONDS,
    left_ms,
)
lazy from nefia.raft.core import Raft

REMOVED_TIMEOUTS = 10
"""A node that was told of its removal campaigns again after this many heartbeat timeouts."""
BACK_OFF_WRITES, MAX_BACK_OFF_TIMEOUTS = 2, 6
"""The back-off after a write lasts this many times as long, up to this many election timeouts."""


@define
class _Campaign:
    """One round of pre-votes or votes. `votes` maps each voter to its first answer."""

    request: PreVote | RequestVote  # as sent, except for the recipient
    votes: dict[str, bool] = field(factory=dict)


class Election:
    """One node's election timer, campaign and votes. Only `Raft` sets roles and terms."""

    def __init__(self, raft: Raft, random: Random) -> None:
        self.due = raft.now
        """When this node campaigns, unless it hears a leader first."""
        self.leader_lost = False
        """True if the last leader has given up, or its process seems to have ended."""
        self.predecessors_end_at = -math.inf
        """When the tenures of all earlier leaders end, according to the votes so far (`timing`)."""
        self.successor, self.successor_due = "", -math.inf
        """The successor that this node has named, and until when that may be storing its vote."""
        self._raft = raft
        self._random = random
        self._campaign: _Campaign | None = None
        """The newest round."""
        self._ballot: _Campaign | None = None
        """The round of real votes, while this node may still win the current term."""
        self._resigned: tuple[int, str] | None = None
        """The term and the id of the last leader that has said that it gives up."""
        self._backs_until = -math.inf
        """See `backs_another`."""
        self._back_off_until = -math.inf
        """Until then, slower voters may be storing what this node has just stored."""
        self._timeout_inputs: object = None
        self._timeout_range: list[float] = []
        self._lost_rounds = 0
        """The number of rounds lost since a leader was last heard."""
        if raft.log.configuration.voters != {raft.node_id}:  # A sole voter campaigns at once.
            self.reset_timer()

    # The timer.

    @property
    def _earliest(self) -> float:
        return max(self._raft.now, self._back_off_until)

    def reset_timer(self) -> None:
        """Wait a whole randomized timeout for a leader."""
        raft = self._raft
        # This runs for each of the leader's messages, and these inputs seldom change.
        inputs = raft.leader_id, raft.log.configuration, raft.eligibility, raft.options
        if inputs != self._timeout_inputs:
            self._timeout_inputs, self._timeout_range = inputs, self._shortest_and_longest_timeout()
        self.due = self._earliest + self._random.uniform(*self._timeout_range)

    def _shortest_and_longest_timeout(self) -> list[float]:
        raft = self._raft
        successors = best_first(self._voters - {raft.leader_id}, raft.eligibility)
        if raft.leader_id is None:
            spread = 0.0, ELECTION_SPREAD
        else:
            spread = FIRST_CHOICE_SPREAD if raft.node_id in successors[:1] else OTHERS_SPREAD
        least = 1.0
        if is_second_choice(raft.node_id, successors, raft.eligibility):
            least += 1.5 * ELECTION_SPREAD  # The better voters' timeouts all end earlier.
        timeout = raft.options.heartbeat_timeout
        return [timeout * (least + share) + self._deferral_seconds for share in spread]

    def retry_soon(self) -> None:
        """Retry after a lost round: quickly at first, then after whole timeouts."""
        self._campaign = None
        self._lost_rounds += 1
        if self._lost_rounds > QUICK_RETRIES:
            self.reset_timer()
        else:
            self.due = self._earliest + self._random.uniform(*RETRY_SECONDS)

    def _retry_split_vote(self) -> None:
        """Retry early after a refusal, because the voters that are silent may be down.

        The vote is then split among the live voters, whose next rounds start at random times. Votes
        of the current round still count until then.
        """
        if self._lost_rounds < QUICK_RETRIES:
            delay = self._random.uniform(*RETRY_SECONDS)
            is_pre_vote = self._raft.role is Role.PRE_CANDIDATE
            if is_pre_vote and self._lost_rounds < len(EAGER_RETRY_SECONDS):
                delay = EAGER_RETRY_SECONDS[self._lost_rounds]
            self._lost_rounds += 1
            self.due = min(self.due, self._earliest + delay)

    def campaign_by_rank(self) -> None:
        """Campaign early, staggered by rank so that the survivors do not split the vote."""
        others = best_first(self._voters - {self._raft.leader_id}, self._raft.eligibility)
        node_id = self._raft.node_id
        rank = others.index(node_id) if node_id in others else len(others)
        stagger = rank * RANK_STAGGER_SECONDS + self._random.uniform(0, RANK_JITTER_SECONDS)
        if self.leader_lost and rank == 0:
            stagger = 0.0  # Unlike nodes that have just started, the survivors agree on the ranks.
        self.due = min(self.due, self._raft.now + stagger + self._deferral_seconds)

    @property
    def _deferral_seconds(self) -> float:
        """The delay of an ineligible node's campaign while a better voter exists."""
        raft = self._raft
        voters = self._voters
        if raft.eligibility.get(raft.node_id, UNKNOWN).lacks_only_role:
            voters -= {raft.leader_id}  # Otherwise every failover would wait for the dead leader.
        defers = should_defer(raft.node_id, voters, raft.eligibility)
        return raft.options.heartbeat_timeout if defers else 0.0

    def lose_leader(self) -> None:
        """Stop protecting the leader, and campaign without waiting for the timeout."""
        self.leader_lost = True
        self.campaign_by_rank()

    def on_resigned(self, message: Resigned) -> None:
        """Campaign early. A second copy must not undo the delay after a granted pre-vote."""
        if message.sender == self._raft.leader_id and not self.has_resigned(message.sender):
            self._resigned = message.term, message.sender
            self.lose_leader()

    def has_resigned(self, node_id: str) -> bool:
        """Return whether `node_id` has given up the current term."""
        return self._resigned == (self._raft.term, node_id)

    def leader_heard(self) -> None:
        self.leader_lost = False
        self._lost_rounds = 0
        self._back_off_until = self.successor_due = -math.inf
        self.reset_timer()

    def end_campaign(self) -> None:
        """Forget the current campaign, because the role has changed."""
        self._campaign = None
        if self._raft.role is not Role.PRE_CANDIDATE:
            self._ballot = None

    # Conditions for campaigning and voting.

    @property
    def _voters(self) -> frozenset[str]:
        return self._raft.log.configuration.voters

    @property
    def may_campaign(self) -> bool:
        """True for a healthy voter, including one whose removal is not committed yet (4.2.2)."""
        raft = self._raft
        if raft.removal.removed_by_own_log or raft.disk_is_stalled or not raft.repair.may_campaign:
            return False
        if not raft.durability.hard_state_is_durable:
            return False
        index, configuration = raft.log.configuration_index, raft.log.configuration
        if index > raft.commit_index:
            before = raft.log.configuration_at(index - 1)[1]
            return self._votes_in(configuration) or self._votes_in(before)
        return self._votes_in(configuration)

    def _votes_in(self, configuration: Configuration) -> bool:
        """Return whether this node, and not an earlier one of its id, votes in `configuration`."""
        member = configuration.get_instance(self._raft.node_id, self._raft.instance)
        return member is not None and member.voter

    @property
    def hears_leader(self) -> bool:
        """True if this node leads or has heard a leader within the heartbeat timeout.

        A newer term does not reset this, because it does not end the old leader's lease.
        """
        raft = self._raft
        heard_lately = raft.now - raft.heard_at < raft.options.heartbeat_timeout
        return raft.leader is not None or (heard_lately and not self.leader_lost)

    @property
    def backs_another(self) -> bool:
        """True just after granting a pre-vote. A leader that returned now would spoil that
        election, and still lose its term.
        """
        return self._raft.now < self._backs_until

    @property
    def tally(self) -> tuple[str, dict[str, bool]] | None:
        """The kind of the current round and its votes, for the status. None if there is none."""
        campaign = self._campaign
        if campaign is None:
            return None
        kind = "pre-vote" if isinstance(campaign.request, PreVote) else "vote"
        return kind, dict(campaign.votes)

    @property
    def reason(self) -> Cause:
        """Why this node campaigns."""
        raft = self._raft
        if raft.leader_id is None:
            return causes.NoLeaderKnown()
        if self.has_resigned(raft.leader_id):
            return causes.LeaderGaveUp(raft.leader_id)
        if self.leader_lost:
            return causes.LeaderEnded(raft.leader_id)
        return causes.LeaderSilent(raft.leader_id, round(raft.now - raft.heard_at, 2))

    # The candidate's side.

    def request_pre_votes(self) -> None:
        raft = self._raft
        self._begin_campaign(
            PreVote(
                sender=raft.node_id,
                recipient="",
                term=raft.term,
                round=self._random.getrandbits(53),  # distinct even across restarts
                last_log_index=raft.log.last_index,
                last_log_term=raft.log.last_term,
            )
        )
        self._count(self._campaign, raft.node_id, True)

    def request_votes(self, *, transfer: bool) -> None:
        """Request votes. This node's own vote counts once it is durable (`Raft.persisted`)."""
        raft = self._raft
        self._begin_campaign(
            RequestVote(
                sender=raft.node_id,
                recipient="",
                term=raft.term,
                last_log_index=raft.log.last_index,
                last_log_term=raft.log.last_term,
                transfer=transfer,
            )
        )
        self._ballot, self.predecessors_end_at = self._campaign, -math.inf

    def _begin_campaign(self, request: PreVote | RequestVote) -> None:
        self._campaign = _Campaign(request)
        spread = self._random.uniform(0, ELECTION_SPREAD)
        self.due = self._raft.now + self._raft.options.election_timeout * (1 + spread)
        for voter in sorted(self._voters - {self._raft.node_id}):
            self._raft.send(evolve(request, recipient=voter))

    def resend_request(self, voter: str) -> None:
        """Repeat the request on a new connection to `voter`, unless it has answered."""
        if self._campaign and voter in self._voters - self._campaign.votes.keys():
            self._raft.send(evolve(self._campaign.request, recipient=voter))

    def _count(self, campaign: _Campaign | None, voter: str, granted: bool) -> None:
        if campaign is None:
            return
        votes = campaign.votes
        votes.setdefault(voter, granted)
        match vote_result(self._voters, votes):
            case VoteResult.WON if isinstance(campaign.request, PreVote):
                self._raft.become_candidate(causes.WonPreVote())
            case VoteResult.WON:
                self._raft.become_leader()
            case VoteResult.LOST:
                self.retry_soon()
            case VoteResult.PENDING if not granted:
                self._retry_split_vote()

    def on_pre_vote_reply(self, message: PreVoteReply) -> None:
        removal, request = self._raft.removal, self._campaign and self._campaign.request
        removal.reported = max(removal.reported, (message.removed_by_term, message.removed_by))
        if isinstance(request, PreVote) and message.round == request.round:
            self._count(self._campaign, message.sender, message.granted)
        waits = self._raft.leader_id is None and self._raft.role is not Role.CANDIDATE
        if waits and removal.removed_by:  # A removed node checks again only rarely.
            self.due = self._raft.now + REMOVED_TIMEOUTS * self._raft.options.heartbeat_timeout

    def on_vote_reply(self, message: VoteReply) -> None:
        if self._ballot:
            self._count_real_vote(message.sender, message.granted, message.tenure_left_ms)

    def hard_state_stored(self, write_seconds: float) -> None:
        """Wait for the effect of the messages that leave now, and count a candidate's own vote."""
        raft = self._raft
        limit = MAX_BACK_OFF_TIMEOUTS * raft.options.election_timeout
        self._back_off_until = raft.now + min(BACK_OFF_WRITES * write_seconds, limit)
        self.due = max(self.due, self._back_off_until)
        if self._ballot:
            self._count_real_vote(self._raft.node_id, True, self._tenure_left_ms)

    @property
    def _tenure_left_ms(self) -> int:
        """How long the services of an earlier leader may still run, as far as this node knows."""
        raft = self._raft
        return left_ms(raft.hard_state.tenure_ms, raft.now - raft.contact_at)

    def _count_real_vote(self, voter: str, granted: bool, tenure_left_ms: int) -> None:
        self.predecessors_end_at = max(
            self.predecessors_end_at, self._raft.now + tenure_left_ms / 1000
        )
        self._count(self._ballot, voter, granted)

    def on_timeout_now(self, message: TimeoutNow) -> None:
        if message.sender == self._raft.leader_id and self.may_campaign:
            self._raft.become_candidate(causes.ToldToCampaign(message.sender), transfer=True)

    # The voter's side. Non-members are answered too, because they may have a newer configuration
    # than this node (4.1).

    def on_pre_vote(self, message: PreVote) -> None:
        """Say whether this node would vote for the sender. Term and vote stay unchanged (9.6)."""
        raft = self._raft
        is_up_to_date = raft.repair.is_up_to_date(message.last_log_index, message.last_log_term)
        granted = (
            not self.hears_leader
            and not raft.disk_is_stalled  # It could not store the vote that it promises.
            and raft.durability.hard_state_is_durable
            and not (self._ballot and raft.now < self._back_off_until)
            and (raft.now >= self.successor_due or message.sender == self.successor)
            and message.term >= raft.term
            and is_up_to_date
        )
        committed_index, committed = raft.log.configuration_at(raft.commit_index)
        removed = not granted and committed_index > 0 and committed.get(message.sender) is None
        if granted:
            self._defer_to(message.sender)
        elif self.leader_lost and self._deferral_seconds and not (is_up_to_date or self._campaign):
            # The sender lacks entries, which it may get only if this node leads first.
            self.due = min(self.due, self._earliest + max(GRANT_HOLD_SECONDS))
        raft.send(
            PreVoteReply(
                sender=raft.node_id,
                recipient=message.sender,
                term=raft.term,
                round=message.round,
                granted=granted,
                removed_by=committed_index if removed else 0,
                removed_by_term=raft.log.term_at_or_before(committed_index) if removed else 0,
            )
        )

    def _defer_to(self, candidate: str) -> None:
        """Delay this node's own campaign after it has granted a pre-vote.

        Two nodes whose pre-votes cross would both win them and then split the vote, so the lower
        ranked one abandons its round.
        """
        raft = self._raft
        hold = self._backs_until = raft.now + self._random.uniform(*GRANT_HOLD_SECONDS)
        asks_too = self._campaign is not None and isinstance(self._campaign.request, PreVote)
        if asks_too and best_first((raft.node_id, candidate), raft.eligibility)[0] == candidate:
            self._campaign, self.due = None, hold
        else:
            self.due = max(self.due, hold)

    def on_request_vote(self, message: RequestVote) -> None:
        raft = self._raft
        granted = raft.hard_state.vote in (None, message.sender) and raft.repair.is_up_to_date(
            message.last_log_index, message.last_log_term
        )
        if granted:
            raft.vote_for(message.sender)
            self.reset_timer()
        self.answer_vote(message, granted)

    def answer_vote(self, message: RequestVote, granted: bool) -> None:
        raft = self._raft
        raft.send(
            VoteReply(
                sender=raft.node_id,
                recipient=message.sender,
                term=raft.term,
                granted=granted,
                tenure_left_ms=self._tenure_left_ms,
            )
        )

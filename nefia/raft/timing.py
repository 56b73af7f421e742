"""Timeouts, leases, tenures and epochs. Times are in seconds unless a name says otherwise.

*Rounds* determine when the leader's lease ends (6.4.1). The leader begins each round at a known
time on its own clock, and a follower that answers a message of that round accepted the leader after
that time. So once a majority has answered a round, no other leader can be elected within
`heartbeat_timeout` of its beginning (4.2.3). The exceptions are a leadership transfer and the early
election after a crash (`Raft.peer_lost`). Because of them, reads do not use the lease, and a new
leader's services wait for the previous tenure to end.

*Tenures* bound how long the services of earlier leaders may still run. A leader may run services
for its lease, counted from the sending of a heartbeat that a majority answered, and then has a stop
budget to end them. Lease and stop budget together are its tenure after that heartbeat. A follower
durably keeps the longest tenure that any leader has announced, until a leader reports that all
tenures before its own are over. Each vote states how much of that tenure remains since the voter
last heard a leader. The majority that elects a leader overlaps the majority that answered the
heartbeat (paper 5.2), so the latest end that any vote states is the end of every earlier tenure.
After two membership changes those majorities need not overlap. So a leader that is still waiting
stores and announces the rest of its wait, if that is longer than its own tenure. Every majority
that commits a change then knows of it. The wait is only an upper bound: a new leader skips it if
the log shows its predecessor stopped its services (`ReleaseTenure`). See docs/design/fencing.md.

*Epochs* are the high bits of every term and task token. Within an epoch, terms and tokens count up
by one. `cluster recover` and `snapshot restore` go back behind acknowledged changes, and cannot
know how far the nodes and workers that they leave behind have counted. So they begin the next
epoch. Every later term and token is then larger than any issued before, and `NEFIA_TERM` keeps
growing. With `first = first_of_next_epoch(every visible term and token)`:

* Recover writes the new configuration as one entry of term `first`, and makes that the node's term.
  `Machine.configure` raises the tokens when it applies the entry.
* Restore goes through the log. Its last command raises the tokens to `first` (`EndRestore`), and
  the leader then has itself elected for the term `first` (`Raft.begin_epoch`).

A counter that overflows its bits simply begins the next epoch, and the order stays correct.
"""

import math
from bisect import bisect_left
from collections import deque
from functools import cached_property

from attrs import field, frozen

HEARTBEATS_PER_LEASE = 5
"""With this many, the lease survives two lost heartbeats and leaves time for the answer."""

REPEATS_PER_HEARTBEAT = 4
"""A heartbeat that no majority has answered is repeated this often until the next is due."""

ELECTION_SPREAD = 0.15
"""The random part of an election timeout, as a fraction of it. It is small: retries are quick."""

FIRST_CHOICE_SPREAD = (0.002, 0.01)
OTHERS_SPREAD = (0.03, ELECTION_SPREAD)
"""The same part for the followers of a known leader. Its preferred successor campaigns first, so
that the election overlaps the wait for the old tenure (`CLOCK_MARGIN`)."""

RANK_STAGGER_SECONDS = 0.030
RANK_JITTER_SECONDS = 0.010
"""After a leader's crash the survivors campaign one after the other, to avoid a split vote."""

RETRY_SECONDS = (0.010, 0.100)
"""A lost round is retried after a random delay in this range."""

EAGER_RETRY_SECONDS = (0.002, 0.004, 0.008)
"""The first refused pre-votes are repeated after these delays: the voter is probably about to
notice the leader's loss too."""

QUICK_RETRIES = 8 + len(EAGER_RETRY_SECONDS)
"""After this many quick retries a node waits whole timeouts, since another node may lead."""

GRANT_HOLD_SECONDS = (0.100, 0.150)
"""A node that grants a pre-vote delays its own campaign by a random time in this range."""

SYNCS_PER_WRITE = 3
"""A write may need the time of this many syncs, counting those that it waits for."""

MAX_SYNC_SECONDS = 2.5
"""A disk that needs longer for a sync does not count as working."""

MAX_EPOCHS_AHEAD = 16
"""A member that is offline may miss this many runs of `recover` and `snapshot restore`."""

MAX_TENURE_MS = 60_000
"""The longest `heartbeat_timeout` that can be configured."""


@frozen
class Options:
    """The timeouts. Invariant: leader_lease < heartbeat_timeout <= election_timeout."""

    heartbeat_timeout: float = 1.0
    """A follower campaigns after hearing no leader for this long."""
    election_timeout: float = 1.0
    """A candidate starts another round after this long. It also limits a leadership transfer."""
    leader_lease: float = field(default=0.5)
    """The leader may act for this long after sending a heartbeat that a majority answered."""
    may_lead: bool = True
    """False for a witness, which leads only while no other voter can."""

    @leader_lease.validator
    def _lease_ends_before_others_elect(self, _attribute: object, value: float) -> None:
        assert 0 < value < self.heartbeat_timeout

    @property
    def stop_budget(self) -> float:
        """The time that services have to stop after the lease has ended."""
        return self.heartbeat_timeout - self.leader_lease

    @cached_property
    def tenure_ms(self) -> int:
        """The lease plus the stop budget."""
        return math.ceil((self.leader_lease + self.stop_budget) * 1000)

    @property
    def heartbeat_interval(self) -> float:
        return self.leader_lease / HEARTBEATS_PER_LEASE

    @property
    def round_trip_limit(self) -> float:
        """With a longer round trip, a lease ends before the next heartbeat is answered."""
        return self.leader_lease - self.heartbeat_interval

    @property
    def repeat_interval(self) -> float:
        return self.heartbeat_interval / REPEATS_PER_HEARTBEAT


class Rounds:
    """The heartbeat rounds of one `Leader`."""

    def __init__(self, latest: int = 0) -> None:
        self.latest = latest
        """The newest round. Rounds count from 1, and go on counting when a term is resumed."""
        self._begun: deque[tuple[int, float]] = deque()
        """Each round that may still extend the lease, with its start. There are few, because
        heartbeats are regular and reads share rounds."""

    def begin(self, now: float) -> None:
        self.latest += 1
        self._begun.append((self.latest, now))

    def begun_at(self, round_: int) -> float | None:
        """Return when the newest known round up to `round_` began, and forget the earlier ones."""
        while len(self._begun) > 1 and self._begun[1][0] <= round_:
            self._begun.popleft()
        if self._begun and self._begun[0][0] <= round_:
            return self._begun[0][1]
        return None


CLOCK_MARGIN = 0.021
"""The fraction added to a tenure to allow for clocks that run up to 1 % fast or slow.

A time B on the old leader's slow clock really takes B / 0.99. The voter and the new leader count it
on fast clocks, where it is 1.01 * B / 0.99, which is below 1.021 * B.
"""


def left_ms(tenure_ms: int, quiet_seconds: float) -> int:
    """Return the rest of a tenure, `quiet_seconds` after the last contact with a leader."""
    whole_ms = math.ceil(tenure_ms * (1 + CLOCK_MARGIN))
    return max(0, math.ceil(whole_ms - quiet_seconds * 1000))


def tenure_covering(wait_seconds: float) -> int:
    """Return the shortest tenure for which a vote would state `wait_seconds` or more.

    The wait includes the margin already, so it does not grow as leaders pass it on. The result is
    at most `MAX_TENURE_MS`, above which members reject a message.
    """
    wait_ms = round(wait_seconds * 1000, 3)
    return bisect_left(range(MAX_TENURE_MS), wait_ms, key=lambda tenure_ms: left_ms(tenure_ms, 0))


EPOCH_SHIFT = 40
"""An epoch has 2^40 elections or claims, which is 35 years of 1000 claims a second. 2^13 epochs fit
below 2^53, up to which JSON numbers are exact."""


def epoch_of(number: int) -> int:
    """Return the epoch of a term or token."""
    return number >> EPOCH_SHIFT


def first_of_epoch(number: int) -> int:
    """Return the smallest number in the epoch of `number`."""
    return epoch_of(number) << EPOCH_SHIFT


def first_of_next_epoch(*numbers: int) -> int:
    """Return the smallest number in the epoch after that of the largest of `numbers`."""
    return (epoch_of(max(numbers)) + 1) << EPOCH_SHIFT

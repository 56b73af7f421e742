"""What the members send each other in a survey (`reach`)."""

from attrs import frozen

from nefia.net.call import Call
from nefia.state.codec import Codec

PADDING_BYTES = 10_000
"""This fills a packet even on a link with jumbo frames."""
MAX_NAMED = 7
"""The limit on each list in a note, which must pass a black hole itself."""
MAX_MESSAGE_BYTES = 2048


@frozen
class Probe:
    """A large request."""

    padding: bytes


@frozen
class VoterState:
    """The answer to a probe."""

    is_stalled: bool = False
    counts: bool = True
    """False if it can neither vote nor acknowledge entries, as after amnesia or without a lane."""
    log_end: tuple[int, ...] = ()
    """The term and the index of its last entry."""


@frozen(kw_only=True)
class Reach:
    """The result of one node's survey."""

    is_stuck: bool = False
    """True if the node leads, and changes or its services have been waiting for a while."""
    has_lasted: bool = False
    """True if it has committed nothing for `results.LASTING_TIMEOUTS`."""
    can_commit: bool = True
    """True if its large messages reach a majority of voters whose disks work, with its own."""
    black_holes: tuple[str, ...] = ()
    """The members that answer its small messages, but not its large ones."""
    stalled: tuple[str, ...] = ()
    """The voters whose disks have stalled."""
    offers: tuple[int, ...] = ()
    """If such a majority would also elect it, the best `Eligibility.fitness` in there besides the
    leader's. Otherwise it is empty."""
    presumed: tuple[str, ...] = ()
    """Always empty. It keeps its place, since 0.9.0 reads the fields by their order."""
    lapse: int = 0
    """If the node leads and has had two setbacks or more, the newest one (`results`)."""
    outlasted: int = 0
    """The leader's newest setback during which this node has passed its `lease_trial`."""
    sync_ms: int = 0
    """How long its last test write has taken."""

    @property
    def is_handicapped(self) -> bool:
        """Only a black hole makes one node worse than the others. Stalled disks hinder all."""
        return bool(self.black_holes) and not self.can_commit

    @property
    def shows_failure(self) -> bool:
        """True if this result is a reason for all members to go on with their surveys."""
        return self.is_stuck or not self.can_commit or bool(self.black_holes or self.lapse)


@frozen
class Ping:
    """A note that asks for a `Pong`. Unlike a lane's ping, it says when it was sent."""

    sent_ms: int


@frozen
class Pong:
    sent_ms: int


@frozen
class Starved:
    """The sender gets too little CPU time (`monitors.starvation`), and repeats this meanwhile.

    It is a note, because a health report may need a new connection, which such a node cannot make.
    """

    late_ms: int
    """How long it waits for the processor. 0 says that this is over."""


PROBE = Call(
    14,
    Probe,
    VoterState,
    max_bytes=PADDING_BYTES + MAX_MESSAGE_BYTES,
    max_answer_bytes=MAX_MESSAGE_BYTES,
    alone=True,
)
NOTES: Codec[Reach | Ping | Pong | Starved] = Codec(
    {2: Reach, 3: Ping, 4: Pong, 5: Starved}, MAX_MESSAGE_BYTES
)

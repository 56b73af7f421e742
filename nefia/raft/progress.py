"""What the leader knows of one follower's log (paper 5.3; pipelining: 10.2.1).

probe      the follower's position is a guess: one message at a time, until one matches.
replicate  the position is known: messages follow each other without waiting, within limits.
snapshot   what it needs next is compacted away: nothing but heartbeats until it is installed.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from attrs import define, field

from nefia.raft.entries import SnapshotMeta

MAX_IN_FLIGHT_MESSAGES = 64
MAX_IN_FLIGHT_BYTES = 8 * 1024 * 1024
MEASURED_ANSWERS = 5


class Mode(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@define
class Progress:
    """`match_index` never decreases, unless the follower's log was damaged (`raft.repair`);
    `next_index` is always above it.

    `acked_round`: the newest round that the follower has answered. `heard_at`: when it last
    answered anything, on the leader's clock; None: never in this term.
    """

    next_index: int
    match_index: int = 0
    mode: Mode = Mode.PROBE
    acked_round: int = 0
    heard_at: float | None = None
    answer_seconds: deque[float] = field(factory=lambda: deque(maxlen=MEASURED_ANSWERS))
    """How long the last answers to heartbeats took."""
    _measured: tuple[int, float] | None = None
    """The round whose answer is waited for, and when it began."""
    probe_in_flight: bool = False
    fetching: bool = False
    snapshot: SnapshotMeta | None = None
    _in_flight: deque[tuple[int, int, float]] = field(factory=deque)  # last index, bytes, sent at
    _in_flight_bytes: int = 0
    _probe_round: int = 0
    _matched_round: int = 0

    @property
    def may_send(self) -> bool:
        """Whether another message with entries may go out now."""
        if self.fetching:
            return False
        match self.mode:
            case Mode.PROBE:
                return not self.probe_in_flight
            case Mode.REPLICATE:
                return (
                    len(self._in_flight) < MAX_IN_FLIGHT_MESSAGES
                    and self._in_flight_bytes < MAX_IN_FLIGHT_BYTES
                )
            case Mode.SNAPSHOT:
                return False

    def sent(self, last_index: int, size_bytes: int, now: float, round_: int = 0) -> None:
        """A message with entries up to `last_index` went out in `round_`."""
        if self.mode is Mode.PROBE:
            self.probe_in_flight = True
            self._probe_round = round_
            return
        self.next_index = last_index + 1
        self._in_flight.append((last_index, size_bytes, now))
        self._in_flight_bytes += size_bytes

    def asked(self, round_: int, now: float) -> None:
        """A heartbeat of `round_`, which begins now, goes out."""
        self._measured = self._measured or (round_, now)

    def heard(self, round_: int, now: float) -> bool:
        """The follower has answered a message of `round_`; a probe sent before it seems lost.

        Returns whether it is the first answer of that round or a later one.
        """
        self.heard_at = now
        if self._measured and round_ >= self._measured[0]:
            self.answer_seconds.append(now - self._measured[1])
            self._measured = None
        if round_ > self._probe_round:
            self.probe_in_flight = False
        is_newer = round_ > self.acked_round
        if is_newer:
            self.acked_round = round_
        return is_newer

    def matched(self, index: int, round_: int = 0) -> bool:
        """The follower's log equals ours up to `index`. Returns whether that is news.

        `round_` is the newest one now, and not that of the answer.
        """
        while self._in_flight and self._in_flight[0][0] <= index:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        advanced = index > self.match_index
        if advanced:
            self.match_index, self._matched_round = index, round_
        if self.mode is Mode.SNAPSHOT and self.snapshot and index >= self.snapshot.index:
            self._probe_from(index + 1)
        if self.mode is Mode.PROBE and index >= self.next_index - 1:
            self.mode = Mode.REPLICATE
            self.probe_in_flight = False
        self.next_index = max(self.next_index, index + 1)
        return advanced

    def refused(self, prev_log_index: int, next_index: int, round_: int = 0) -> bool:
        """The follower has no such entry at `prev_log_index`: look from `next_index` instead.

        Returns False for an answer to a position that is no longer the one in question. What it
        once had it has: to ask for that again at once would only raise a storm of refusals. Only a
        damaged log lacks it, as is certain where the refused message is of a later round.
        """
        if prev_log_index <= self.match_index:
            if round_ <= self._matched_round:
                return False
            self.match_index = 0
        match self.mode:
            case Mode.SNAPSHOT:
                return False
            case Mode.PROBE if prev_log_index != self.next_index - 1:
                return False
            case _:
                self._probe_from(max(self.match_index + 1, min(next_index, prev_log_index)))
                return True

    def lost_messages(self) -> None:
        """What was in flight may not arrive: find out anew what the follower has."""
        if self.mode is Mode.REPLICATE:
            self._probe_from(self.match_index + 1)
        self.probe_in_flight = False
        self._measured = None

    def unanswered_since(self) -> float | None:
        """When the oldest message in flight was sent; None if there is none."""
        return self._in_flight[0][2] if self._in_flight else None

    def begin_snapshot(self) -> None:
        self._probe_from(self.match_index + 1)
        self.mode = Mode.SNAPSHOT

    def snapshot_failed(self) -> None:
        if self.mode is Mode.SNAPSHOT:
            self._probe_from(self.match_index + 1)

    def _probe_from(self, next_index: int) -> None:
        self.mode = Mode.PROBE
        self.next_index = next_index
        self.probe_in_flight = False
        self.snapshot = None
        self._in_flight.clear()
        self._in_flight_bytes = 0

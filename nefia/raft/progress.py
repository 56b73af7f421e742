"""What the leader knows of one follower's log (paper 5.3; pipelining: 10.2.1).

probe      The follower's position is a guess. One message goes at a time, until one matches.
replicate  The position is known. Messages follow each other without waiting, within limits.
snapshot   The next entry is compacted. Only heartbeats go until a snapshot is installed.

A *round* is one numbered heartbeat to all followers. Each reply names the round that it answers.
"""

import math
from collections import deque
from enum import Enum

from attrs import define, field

from nefia.raft.entries import SnapshotMeta

MAX_IN_FLIGHT_MESSAGES = 64
MAX_IN_FLIGHT_BYTES = 8 * 1024 * 1024
MEASURED_ANSWERS = 5
NEWEST_WEIGHT = 0.25
"""The weight of the newest measurement in `Progress.store_seconds`."""


class Mode(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@define
class Progress:
    """The replication state of one follower, for one `Leader`."""

    next_index: int
    """The next entry to send. It is always above `match_index`."""
    match_index: int = 0
    """The follower's log equals the leader's, and is durable, up to this index. It decreases only
    if the follower's log was corrupted (`raft.repair`)."""
    mode: Mode = Mode.PROBE
    acked_round: int = 0
    """The newest round that the follower has answered. It never decreases."""
    heard_at: float = -math.inf
    """When the follower last answered, on the leader's clock."""
    heard_since: float = 0.0
    """When it first answered after its last silence as long as a lease. Before any answer, this is
    when the leader began to track it."""
    replied_at: float = 0.0
    """When it last said how far its log reaches, or else `heard_since`."""
    is_stalled: bool = False
    """True if its latest answer said that its disk has stalled."""
    stuck_at: int | None = None
    """The last `match_index` at which it has stood for too long (`node.monitors.standstills`)."""
    answer_seconds: deque[float] = field(factory=lambda: deque(maxlen=MEASURED_ANSWERS))
    """The round-trip times of the latest heartbeats."""
    _measured: tuple[int, float] | None = None
    """The round whose round-trip time is being measured, and when it began."""
    store_seconds: float = 0.0
    """The moving average of the time from sending entries until they are acknowledged."""
    probe_in_flight: bool = False
    """True in PROBE mode while a message with entries is unanswered. No second one is sent."""
    fetching: bool = False
    """True while the driver reads entries for this follower from storage. No others are sent."""
    snapshot: SnapshotMeta | None = None
    """In SNAPSHOT mode, the snapshot whose data has arrived at the follower. Otherwise None."""
    _in_flight: deque[tuple[int, int, float]] = field(factory=deque)  # last index, bytes, sent at
    _in_flight_bytes: int = 0
    """The total size of `_in_flight`, which is empty except in REPLICATE mode."""
    _probe_round: int = 0
    """The round in which the latest probe was sent."""
    _matched_round: int = 0
    """The leader's newest round at the time when `match_index` last rose."""

    @property
    def may_send(self) -> bool:
        """True if another message with entries may be sent now."""
        if self.fetching:
            return False
        if self.mode is Mode.REPLICATE:
            has_room = len(self._in_flight) < MAX_IN_FLIGHT_MESSAGES
            return has_room and self._in_flight_bytes < MAX_IN_FLIGHT_BYTES
        return self.mode is Mode.PROBE and not self.probe_in_flight

    def sent(self, last_index: int, size_bytes: int, now: float, round_: int = 0) -> None:
        """Note that a message with entries up to `last_index` was sent in `round_`."""
        if self.mode is Mode.PROBE:
            self.probe_in_flight = True
            self._probe_round = round_
            return
        self.next_index = last_index + 1
        self._in_flight.append((last_index, size_bytes, now))
        self._in_flight_bytes += size_bytes

    def asked(self, round_: int, now: float) -> None:
        """Note that the heartbeat of `round_` is sent now."""
        self._measured = self._measured or (round_, now)

    def heard(self, round_: int, now: float) -> bool:
        """Note an answer to `round_`, and return whether it is newer than all answers before.

        A probe from an earlier round that is still unanswered is considered lost.
        """
        if round_ > self._probe_round:
            self.probe_in_flight = False
        self.replied_at = now
        return self.alive(round_, now)

    def alive(self, round_: int, now: float, *, is_stalled: bool = False) -> bool:
        """Like `heard`, for an answer that says nothing about the entries in flight."""
        self.heard_at, self.is_stalled = now, is_stalled
        if self._measured and round_ >= self._measured[0]:
            self.answer_seconds.append(now - self._measured[1])
            self._measured = None
        is_newer = round_ > self.acked_round
        if is_newer:
            self.acked_round = round_
        return is_newer

    def matched(self, index: int, round_: int = 0) -> bool:
        """Note that the follower's log matches up to `index`. Return whether `match_index` rose.

        `round_` is the leader's newest round, and not the round of the answer.
        """
        while self._in_flight and self._in_flight[0][0] <= index:
            _, size_bytes, sent_at = self._in_flight.popleft()
            self._in_flight_bytes -= size_bytes
            took_seconds = max(self.heard_at - sent_at, 0.0)
            self.store_seconds += NEWEST_WEIGHT * (took_seconds - self.store_seconds)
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

    def refused(self, prev_log_index: int, next_index: int, round_: int = 0) -> None:
        """Note that the follower's log differs at `prev_log_index`, and probe from `next_index`.

        A stale refusal is ignored. A refusal at or below `match_index` is normally stale,
        and acting on it would cause a storm of refusals. If it answers a round later than the
        match, however, the follower has lost entries to corruption.
        """
        if prev_log_index <= self.match_index:
            if round_ <= self._matched_round:
                return
            self.match_index = 0
        answers_probe = self.mode is Mode.PROBE and prev_log_index == self.next_index - 1
        if answers_probe or self.mode is Mode.REPLICATE:
            self._probe_from(max(self.match_index + 1, min(next_index, prev_log_index)))

    def lost_messages(self) -> None:
        """Assume that the messages in flight are lost, and probe the follower's position again."""
        if self.mode is Mode.REPLICATE:
            self._probe_from(self.match_index + 1)
        self.probe_in_flight = False
        self._measured = None

    def unanswered_since(self) -> float | None:
        """Return when the oldest message in flight was sent, or None if there is none."""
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

"""Decides when the lack of answers from one destination is an outage.

One device may be misconfigured, and one host may be switched off. So a network is out only if two
devices get no answer from two of its hosts, and nothing else there answers:

    QUIET ── a question waits ──> FEW ── enough devices and hosts have waited ──> OUTAGE

Any answer leads back to QUIET. So does the end of the questions, after `WINDOW_SECONDS` or, from
an outage, after `HOLD_SECONDS`.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from attrs import define, field, frozen

WINDOW_SECONDS = 60.0
"""Questions that lie further apart do not add up to an outage."""
HOLD_SECONDS = 600.0
"""People give up during an outage, which must not end its warning at once."""
MAX_DEVICES = 64
MAX_HOSTS_OF_DEVICE = 4
"""More devices or hosts would prove no more."""
SCAN_TARGETS = 24
"""A source that waits for this many different hosts or ports of a network is scanning it."""
SAME_SECONDS = 0.1
"""The kernel's clock is coarse, so two readings of one packet's time differ by less than this."""


@frozen
class Threshold:
    """What it takes for an outage."""

    devices: int
    hosts: int
    questions: int
    patience: float
    """For how many seconds nothing must answer after that."""


OF_NETWORK = Threshold(devices=2, hosts=2, questions=2, patience=8.0)
OF_TCP = Threshold(devices=2, hosts=2, questions=2, patience=11.0)
"""The network still answers queries, which is a reason to wait longer."""
OF_NAME_SERVER = Threshold(devices=1, hosts=1, questions=2, patience=7.0)
"""A single query may have been lost, or be a scanner's."""
OF_HANDSHAKES = Threshold(devices=2, hosts=1, questions=2, patience=7.0)
"""The patience covers a second handshake after 5 s."""
OF_DATA = Threshold(devices=2, hosts=1, questions=2, patience=5.0)
"""No reply is awaited. The patience only covers the next reading of the peers' counters."""


class Verdict(Enum):
    QUIET = auto()
    FEW = auto()
    """Questions have waited for long enough, but are too few for an outage."""
    OUTAGE = auto()


@define
class Silence:
    """The questions to one destination since its last answer. All times are in seconds."""

    threshold: Threshold
    answered_at: float = -math.inf
    attempts: dict[str, dict[bytes, float]] = field(factory=dict)
    """By device and host, when it last asked."""
    _scanners: dict[str, float] = field(factory=dict)
    """By device, when it was last seen to scan."""
    _questions: int = 0
    _first_at: float = math.inf
    _enough_at: float = math.inf
    """When the questions reached the threshold."""
    _last_at: float = -math.inf

    def answered(self, now: float) -> None:
        self.answered_at = now
        self._forget()

    def asked(self, device: str, host: bytes, at: float) -> None:
        """Note a question. It may be noted again, and may be older than the last answer."""
        if at < self._scanners.get(device, -math.inf) + WINDOW_SECONDS:
            return
        hosts = self.attempts.get(device, {})
        if at < max(self.answered_at, hosts.get(host, -math.inf)) + SAME_SECONDS:
            return
        self._last_at = max(self._last_at, at)
        if host not in hosts and len(hosts) >= MAX_HOSTS_OF_DEVICE:
            del hosts[min(hosts, key=hosts.__getitem__)]
        if hosts or len(self.attempts) < MAX_DEVICES:
            self.attempts[device] = hosts | {host: at}
        self._questions += 1
        self._first_at = min(self._first_at, at)
        if math.isinf(self._enough_at) and self._is_enough():
            self._enough_at = self._last_at

    def scans(self, device: str, now: float) -> None:
        """Leave out a device that tries addresses at which nobody is expected."""
        self._scanners[device] = now
        if device in self.attempts and self.verdict(now) is not Verdict.OUTAGE:
            del self.attempts[device]
            if not self._is_enough():
                self._enough_at = math.inf

    def expire(self, now: float) -> None:
        """Forget old questions. Call it before each round of `asked`."""
        since = now - WINDOW_SECONDS
        self._scanners = {device: at for device, at in self._scanners.items() if at >= since}
        if math.isfinite(self._enough_at):
            if now > self._last_at + HOLD_SECONDS:
                self._forget()
            return
        for device, hosts in [*self.attempts.items()]:
            self.attempts[device] = {host: at for host, at in hosts.items() if at >= since}
            if not self.attempts[device]:
                del self.attempts[device]
        if not self.attempts:
            self._forget()

    def verdict(self, now: float) -> Verdict:
        if now >= self._enough_at + self.threshold.patience:
            return Verdict.OUTAGE
        if now >= self._first_at + self.threshold.patience:
            return Verdict.FEW
        return Verdict.QUIET

    @property
    def hosts(self) -> list[bytes]:
        return sorted({host for hosts in self.attempts.values() for host in hosts})

    def _is_enough(self) -> bool:
        needed = self.threshold
        if len(self.attempts) < needed.devices or self._questions < needed.questions:
            return False
        return len(self.hosts) >= needed.hosts

    def _forget(self) -> None:
        self.attempts = {}
        self._questions = 0
        self._first_at = math.inf
        self._enough_at = math.inf
        self._last_at = -math.inf

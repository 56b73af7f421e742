"""Decides when the lack of answers from one destination is an outage.

Ann tries her desktop, which is switched off. Her laptop repeats the SYN for two minutes, and then
she gives up. Bob does the same with his desktop. That is no outage, although two devices have got
no answer from two hosts. During a real outage, people and their programs try again and again. So
this module counts *tries*. Each TCP SYN or DNS query is a *question*, but only a new connection or
query is a try. A repeated packet is not.

    QUIET ── a question waits ──> FEW ── enough devices have tried often enough ──> OUTAGE

Any answer leads back to QUIET. So does the end of the questions, after `WINDOW_SECONDS` or, from
an outage, after `HOLD_SECONDS`.

In a small office, people try only every few minutes. Such slow tries add up too, but have to be for
more hosts than are likely to be switched off.
"""

import math
from collections.abc import Hashable
from enum import Enum, auto
from typing import NamedTuple

from attrs import define, field, frozen

WINDOW_SECONDS = 60.0
"""Questions that lie further apart do not add up to an outage, unless they are for many hosts."""
SLOW_WINDOW_SECONDS = 600.0
HOLD_SECONDS = 600.0
"""People give up during an outage, which must not end its warning at once."""
FEW_SECONDS = 8.0
"""How long a single question has to wait before a notice mentions it."""
TRY_SECONDS = 2.0
"""A device's new questions within this time are one try. For one click, a browser opens several
connections, and a resolver asks for several kinds of address."""
MAX_DEVICES = 64
MAX_HOSTS_OF_DEVICE = 4
MAX_FLOWS_OF_DEVICE = 128
MAX_TRIES_OF_DEVICE = 12
"""More devices, hosts, flows or tries would prove no more."""
SCAN_TARGETS = 24
"""A source that waits for this many different hosts or ports of a network is scanning it."""
SAME_SECONDS = 0.1
"""The kernel's clock is coarse, so two readings of one packet's time differ by less than this."""


class Failures(NamedTuple):
    """So many devices have each tried so many times, in vain."""

    devices: int
    tries: int
    hosts: int
    """How many different hosts those devices must have asked, since some may be switched off."""
    within: float = WINDOW_SECONDS


@frozen
class Threshold:
    """What it takes for an outage."""

    any_of: tuple[Failures, ...]
    """The more devices fail, the less often each has to try."""
    patience: float
    """For how many seconds nothing must answer after that."""

    @property
    def window(self) -> float:
        """For how many seconds a question can matter."""
        return max(each.within for each in self.any_of)


_TO_NETWORK = (
    Failures(devices=2, tries=4, hosts=2),
    Failures(devices=6, tries=2, hosts=2),
    Failures(devices=2, tries=3, hosts=4, within=SLOW_WINDOW_SECONDS),
)
_TO_NAME_SERVER = (
    Failures(devices=1, tries=12, hosts=1),
    Failures(devices=2, tries=4, hosts=1),
    Failures(devices=6, tries=2, hosts=1),
)
_TWO_DEVICES = (Failures(devices=2, tries=1, hosts=1),)

OF_NETWORK = Threshold(_TO_NETWORK, patience=2.0)
OF_TCP = Threshold(_TO_NETWORK, patience=4.0)
"""The network still answers queries, which is a reason to wait longer."""
OF_NAME_SERVER = Threshold(_TO_NAME_SERVER, patience=2.0)
"""A working name server is silent about a name whose forwarder is down. One lookup of that name
may be three queries, so a device that is alone has to go on for much longer."""
OF_HANDSHAKES = Threshold(_TWO_DEVICES, patience=7.0)
"""The patience covers a second handshake after 5 s."""
OF_DATA = Threshold(_TWO_DEVICES, patience=5.0)
"""No reply is awaited. The patience only covers the next reading of the peers' counters."""


class SilenceStage(Enum):
    """How far a silence has gone."""

    QUIET = auto()
    FEW = auto()
    """Questions have waited for long enough, but are too few for an outage."""
    OUTAGE = auto()


@define
class _Waiting:
    """The unanswered questions of one device."""

    hosts: dict[bytes, float] = field(factory=dict)
    """When it last asked each host."""
    flows: dict[Hashable, float] = field(factory=dict)
    """When each connection or query was last seen."""
    tries: list[float] = field(factory=list)
    """When each try began, oldest first."""

    def asked(self, host: bytes, flow: Hashable, at: float) -> None:
        is_later = not self.tries or at >= self.tries[-1] + TRY_SECONDS
        if flow not in self.flows and is_later:
            self.tries = [*self.tries, at][-MAX_TRIES_OF_DEVICE:]
        _note(self.hosts, host, at, MAX_HOSTS_OF_DEVICE)
        _note(self.flows, flow, at, MAX_FLOWS_OF_DEVICE)

    def has_tried(self, times: int, since: float) -> bool:
        return len(self.tries) >= times and self.tries[-times] >= since

    def forget_before(self, since: float) -> None:
        self.hosts = {host: at for host, at in self.hosts.items() if at >= since}
        self.flows = {flow: at for flow, at in self.flows.items() if at >= since}
        self.tries = [at for at in self.tries if at >= since]


def _note[K](times: dict[K, float], key: K, at: float, most: int) -> None:
    """Store the key's newest time. If there is no room, the oldest key goes."""
    times[key] = max(at, times.get(key, at))
    if len(times) > most:
        del times[min(times, key=times.__getitem__)]


@define
class Silence:
    """The questions to one destination since its last answer. All times are in seconds."""

    threshold: Threshold
    answered_at: float = -math.inf
    waiting: dict[str, _Waiting] = field(factory=dict)
    """By device."""
    _scanners: dict[str, float] = field(factory=dict)
    """By device, when it was last seen to scan."""
    _first_at: float = math.inf
    _enough_at: float = math.inf
    """When the questions reached the threshold."""
    _last_at: float = -math.inf

    def answered(self, now: float) -> None:
        self.answered_at = now
        self._forget()

    def asked(self, device: str, host: bytes, at: float, flow: Hashable = None) -> None:
        """Note a question. It may be noted again, and may be older than the last answer.

        `flow` is the same for all packets of one connection or query, such as its ports.
        """
        if at < self._scanners.get(device, -math.inf) + WINDOW_SECONDS:
            return
        if at < self.answered_at + SAME_SECONDS:
            return
        self._first_at = min(self._first_at, at)
        self._last_at = max(self._last_at, at)
        if device in self.waiting or len(self.waiting) < MAX_DEVICES:
            self.waiting.setdefault(device, _Waiting()).asked(host, (host, flow), at)
        if math.isinf(self._enough_at) and self._is_enough():
            self._enough_at = self._last_at

    def scans(self, device: str, now: float) -> None:
        """Leave out a device that tries addresses at which nobody is expected."""
        self._scanners[device] = now
        if device in self.waiting and self.verdict(now) is not SilenceStage.OUTAGE:
            del self.waiting[device]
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
        for each in self.waiting.values():
            each.forget_before(now - self.threshold.window)
        self.waiting = {device: each for device, each in self.waiting.items() if each.hosts}
        if not self.waiting:
            self._forget()

    def verdict(self, now: float) -> SilenceStage:
        if now >= self._enough_at + self.threshold.patience:
            return SilenceStage.OUTAGE
        if self._first_at + FEW_SECONDS <= now <= self._last_at + WINDOW_SECONDS:
            return SilenceStage.FEW
        return SilenceStage.QUIET

    @property
    def hosts(self) -> list[bytes]:
        return sorted({host for each in self.waiting.values() for host in each.hosts})

    def _is_enough(self) -> bool:
        for needed in self.threshold.any_of:
            since = self._last_at - needed.within
            failing = [it for it in self.waiting.values() if it.has_tried(needed.tries, since)]
            hosts = {host for each in failing for host, at in each.hosts.items() if at >= since}
            if len(failing) >= needed.devices and len(hosts) >= needed.hosts:
                return True
        return False

    def _forget(self) -> None:
        self.waiting = {}
        self._first_at = math.inf
        self._enough_at = math.inf
        self._last_at = -math.inf

"""What decides who serves and is kept in the replicated state: memories of nefia's own (SPEC 9).

Only leaders write it, by `Remember`; every node reads it. Times are milliseconds of cluster time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, TypeVar

import msgspec
from attrs import field, frozen

from nefia.state.cluster.service_lease import OWN_PREFIX, ServiceLease
from nefia.state.commands import Remember
from nefia.state.limits import HOUR_MS, MAX_TIME_MS, SECOND_MS

DRAINED = f"{OWN_PREFIX}drained"
"""By node: an operator has taken it out of service."""
STOPPED = f"{OWN_PREFIX}stopped"
"""By service: an operator has stopped it, on whichever node leads."""
FAULTS = f"{OWN_PREFIX}faults"
"""By node: `Faults`."""
PASSED_OVER = f"{OWN_PREFIX}passed over"
"""By node: an operator has taken the lead from it, so that until the next failure its priority does
not count."""
SERVED = f"{OWN_PREFIX}served"
"""Under `NODE`, who ran the services last; under `SERVICES`, which the last fit leader ran; under
`CALLED`, for whom a leader makes way, until the next one has seen whether that came about."""
NODE, SERVICES, CALLED = "node", "services", "called"
MORE_SERVICES, NAMES_PER_VALUE = "more services", 112
"""One remembered value has room for 112 of the longest names. The rest are under this key."""
YES = "yes"

FIRST_SUSPICION_MS = 15 * SECOND_MS
MAX_SUSPICION_MS = 600 * SECOND_MS
FIRST_PATIENCE_MS, SECOND_PATIENCE_MS = 15 * SECOND_MS, 60 * SECOND_MS
MAX_COUNTED = 16
FORGOTTEN_MS = HOUR_MS
"""After so long without another, faults do not count any more."""

_Time = Annotated[int, msgspec.Meta(ge=0, le=MAX_TIME_MS)]


@frozen
class Faults:
    """How often a node has failed lately, the last time at `at_ms`. Until `suspect_until_ms` others
    are better leaders."""

    count: Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNTED)] = 0
    at_ms: _Time = 0
    suspect_until_ms: _Time = 0

    def __attrs_post_init__(self) -> None:
        are_times = all(0 <= ms < 2**63 for ms in (self.at_ms, self.suspect_until_ms))
        if not (are_times and 0 <= self.count <= MAX_COUNTED):
            raise ValueError("no leader has counted these")

    def with_another(self, now_ms: int, *, is_suspect: bool) -> Faults:
        """`is_suspect`: it may fail again at once, other than after a mere crash of its process."""
        count = min(self.counted(now_ms) + 1, MAX_COUNTED)
        until_ms = self.suspect_until_ms
        if is_suspect:
            until_ms = now_ms + min(FIRST_SUSPICION_MS << (count - 1), MAX_SUSPICION_MS)
        return Faults(count, now_ms, until_ms)

    def counted(self, now_ms: int) -> int:
        return self.count if now_ms < self.at_ms + FORGOTTEN_MS else 0

    def patience_ms(self, now_ms: int) -> int:
        """For how long it has to be fit and level before its priority counts."""
        again = self.counted(now_ms) - 1
        return SECOND_PATIENCE_MS << (again - 1) if again > 0 else FIRST_PATIENCE_MS


@frozen
class PlacementState:
    """All of it, as of one state. `served` is the node that ran the services last, "" if unknown;
    `services` those that the last fit leader ran; `called`: see `SERVED`."""

    drained: frozenset[str] = frozenset()
    stopped: frozenset[str] = frozenset()
    passed_over: frozenset[str] = frozenset()
    faults: Mapping[str, Faults] = field(factory=dict)
    served: str = ""
    called: str = ""
    services: tuple[str, ...] = ()

    @classmethod
    def of(cls, succession: ServiceLease) -> PlacementState:
        served = succession.remembered(SERVED)
        faults = succession.remembered(FAULTS)
        return cls(
            drained=frozenset(succession.remembered(DRAINED)),
            stopped=frozenset(succession.remembered(STOPPED)),
            passed_over=frozenset(succession.remembered(PASSED_OVER)),
            faults={node_id: _read(text, Faults, Faults()) for node_id, text in faults.items()},
            served=served.get(NODE, ""),
            called=served.get(CALLED, ""),
            services=tuple(
                name
                for key in (SERVICES, MORE_SERVICES)
                for name in _read(served.get(key, "[]"), tuple[str, ...], ())
            ),
        )

    def recording(self, services: tuple[str, ...]) -> list[Remember]:
        """The commands that make these the services that every node has to have."""
        first, more = services[:NAMES_PER_VALUE], services[NAMES_PER_VALUE:]
        commands = [Remember(SERVED, SERVICES, text_of(first))]
        if more or len(self.services) > NAMES_PER_VALUE:
            commands.append(Remember(SERVED, MORE_SERVICES, text_of(more)))
        return commands

    def forgetting(self, members: frozenset[str]) -> list[Remember]:
        """What is remembered of nodes that are no longer members."""
        known = {DRAINED: self.drained, FAULTS: frozenset(self.faults)}
        known[PASSED_OVER] = self.passed_over
        return [Remember(of, gone, "") for of in known for gone in sorted(known[of] - members)]


T = TypeVar("T", Faults, tuple[str, ...])


def text_of(value: Faults | tuple[str, ...]) -> str:
    return msgspec.json.encode(value).decode()


def _read(text: str, kind: type[T], default: T) -> T:
    """What `text_of` has made; anything else, which only a member that lies can have written, is as
    good as nothing."""
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.MsgspecError, RecursionError):
        return default

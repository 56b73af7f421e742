"""The replicated facts that decide which node should lead: drains, stopped services and strikes.

They are stored as `Remember` values under reserved service names. Only leaders write them, and
every node reads them. Times are milliseconds of cluster time.
"""

from collections.abc import Container, Mapping
from collections.abc import Set as AbstractSet
from typing import Annotated

import msgspec
from attrs import evolve, field, frozen

from nefia.state.cluster.service_lease import OWN_PREFIX, ServiceLease
from nefia.state.commands import Remember
from nefia.state.limits import HOUR_MS, MAX_TIME_MS, SECOND_MS

DRAINED = f"{OWN_PREFIX}drained"
"""The keys are the drained nodes. A value is `YES`, or `BY_PORTAL` if the portal may resume it."""
BY_PORTAL = "portal"
STOPPED = f"{OWN_PREFIX}stopped"
"""The keys are the services that an operator has stopped, on whichever node leads."""
STRIKES = f"{OWN_PREFIX}faults"
"""Maps each node to its `Strikes`. Releases have stored them under this name, so it stays."""
ATTEMPTS = f"{OWN_PREFIX}attempts"
"""Maps each service with `on_failure: auto` that a node has given up on to its `Attempts`."""
PASSED_OVER = f"{OWN_PREFIX}passed over"
"""The keys are the nodes from which an operator has transferred leadership, or that gave up on a
service and may not be repaired yet. Their priority is ignored until the next failure."""
SERVED = f"{OWN_PREFIX}served"
"""Holds the keys below, for `PlacementState.served`, `.services` and `.called`."""
NODE = "node"
SERVICES = "services"
CALLED = "called"
MORE_SERVICES = "more services"
NAMES_PER_VALUE = 112
"""One value has room for this many of the longest names. The rest are under `MORE_SERVICES`."""
YES = "yes"

FIRST_SUSPICION_MS = 15 * SECOND_MS
"""How long other nodes are preferred after a node's first strike. It doubles with each strike."""
MAX_SUSPICION_MS = 600 * SECOND_MS
FIRST_FAILBACK_MS = 15 * SECOND_MS
"""The failback delay of a node with at most one recent strike."""
SECOND_FAILBACK_MS = 60 * SECOND_MS
"""The failback delay after two strikes. It doubles with each further strike."""
MAX_COUNTED = 16
STRIKE_EXPIRY_MS = HOUR_MS
"""A node's strikes stop counting after this long without another."""
AUTO_FAILURES = 3
"""After this many failures in a row, `on_failure: auto` tries another node."""
FIRST_RECOVERY_MS = 30 * SECOND_MS
"""A service that runs this long on a node that had given up on it is repaired. The time doubles
with each of that node's recent strikes, so that a recurring failure causes ever fewer moves."""
ELSEWHERE_MS = MAX_SUSPICION_MS
"""On a node that had not given up on it, the service has to run for at least this long."""

_Time = Annotated[int, msgspec.Meta(ge=0, le=MAX_TIME_MS)]


@frozen
class Strikes:
    """The recent failures that count against a node (`node.placement.records` lists them).

    Each strike lengthens the time that the node has to wait before it gets the lead back.
    """

    count: Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNTED)] = 0
    at_ms: _Time = 0
    """The time of the last strike."""
    suspect_until_ms: _Time = 0
    """Other nodes are preferred as leaders until this time."""
    has_left_in_order: bool = False
    """True if the node has served until a planned stop, well after its last strike. So it is not
    away for a failure. The next strike ends that."""

    def __attrs_post_init__(self) -> None:
        are_times = all(0 <= ms < 2**63 for ms in (self.at_ms, self.suspect_until_ms))
        if not (are_times and 0 <= self.count <= MAX_COUNTED):
            raise ValueError("the strike count or its times are out of range")

    def with_another(self, now_ms: int, *, is_suspect: bool) -> Strikes:
        """Add a strike. `is_suspect` means that it may recur at once, unlike a process crash."""
        count = min(self.counted(now_ms) + 1, MAX_COUNTED)
        until_ms = self.suspect_until_ms
        if is_suspect:
            until_ms = now_ms + min(FIRST_SUSPICION_MS << (count - 1), MAX_SUSPICION_MS)
        return Strikes(count, now_ms, until_ms)

    def counted(self, now_ms: int) -> int:
        """Return how many strikes still count. They all expire together."""
        return self.count if now_ms < self.at_ms + STRIKE_EXPIRY_MS else 0

    def failback_delay_ms(self, now_ms: int) -> int:
        """Return how long the node must be eligible and caught up before its priority counts."""
        count = self.counted(now_ms)
        if count <= 1:
            return FIRST_FAILBACK_MS
        return SECOND_FAILBACK_MS << (count - 2)

    def recovery_ms(self, now_ms: int, *, has_given_up: bool) -> int:
        """Return how long a service must run on this node before its `Attempts` are deleted."""
        doublings = max(self.counted(now_ms) - 1, 0)
        needed_ms = min(FIRST_RECOVERY_MS << doublings, STRIKE_EXPIRY_MS)
        return needed_ms if has_given_up else max(needed_ms, ELSEWHERE_MS)


@frozen
class Attempts:
    """The nodes that have given up on one service. It moves to each node once, and then stays."""

    nodes: dict[str, str] = field(factory=dict)
    """The digest of each node's configuration at the time. After a change it is tried again."""
    is_over: bool = False
    """Set only by leaders of 0.2.0: the service has since run elsewhere for an hour."""

    def with_node(self, node_id: str, digest: str) -> Attempts:
        earlier = Attempts() if self.is_over else self
        return Attempts(earlier.nodes | {node_id: digest})

    def without(self, node_ids: Container[str]) -> Attempts:
        return evolve(self, nodes={n: it for n, it in self.nodes.items() if n not in node_ids})

    def stored_for(self, service: str) -> Remember:
        return Remember(ATTEMPTS, service, text_of(self) if self.nodes else "")


@frozen
class PlacementState:
    """All placement facts of one state."""

    drained: frozenset[str] = frozenset()
    stopped: frozenset[str] = frozenset()
    passed_over: frozenset[str] = frozenset()
    strikes: Mapping[str, Strikes] = field(factory=dict)
    attempts: Mapping[str, Attempts] = field(factory=dict)
    served: str = ""
    """The node that last ran the services; "" if unknown."""
    called: str = ""
    """The node to which a leader is transferring, until the next leader has seen the result.

    On a detour, a space and the final target follow. A leader of 0.2.0 takes that for a node which
    is no member, and forgets it.
    """
    services: tuple[str, ...] = ()
    """The services that the last eligible leader ran."""

    @classmethod
    def of(cls, service_lease: ServiceLease) -> PlacementState:
        served = service_lease.remembered(SERVED)
        strikes = service_lease.remembered(STRIKES)
        attempts = service_lease.remembered(ATTEMPTS)
        return cls(
            drained=frozenset(service_lease.remembered(DRAINED)),
            stopped=frozenset(service_lease.remembered(STOPPED)),
            passed_over=frozenset(service_lease.remembered(PASSED_OVER)),
            strikes={node_id: _read(text, Strikes, Strikes()) for node_id, text in strikes.items()},
            attempts={name: _read(text, Attempts, Attempts()) for name, text in attempts.items()},
            served=served.get(NODE, ""),
            called=served.get(CALLED, ""),
            services=tuple(
                name
                for key in (SERVICES, MORE_SERVICES)
                for name in _read(served.get(key, "[]"), tuple[str, ...], ())
            ),
        )

    def recording(self, services: tuple[str, ...]) -> list[Remember]:
        """Return the commands that record `services` as those that every node must have."""
        first = services[:NAMES_PER_VALUE]
        more = services[NAMES_PER_VALUE:]
        commands = [Remember(SERVED, SERVICES, text_of(first))]
        if more or len(self.services) > NAMES_PER_VALUE:
            commands.append(Remember(SERVED, MORE_SERVICES, text_of(more)))
        return commands

    def forgetting(self, members: frozenset[str]) -> list[Remember]:
        """Return the commands that delete the facts about nodes that are no longer members."""
        nodes_by_fact = {
            DRAINED: self.drained,
            STRIKES: frozenset(self.strikes),
            PASSED_OVER: self.passed_over,
        }
        commands = [
            Remember(fact, gone, "")
            for fact, nodes in nodes_by_fact.items()
            for gone in sorted(nodes - members)
        ]
        tried = {node_id for each in self.attempts.values() for node_id in each.nodes}
        return commands + self.forgetting_attempts(tried - members)

    def forgetting_attempts(self, node_ids: AbstractSet[str]) -> list[Remember]:
        """Return the commands after which these nodes count as not tried for any service."""
        found = [(name, it) for name, it in self.attempts.items() if it.nodes.keys() & node_ids]
        return [each.without(node_ids).stored_for(name) for name, each in found]


def text_of(value: Strikes | Attempts | tuple[str, ...]) -> str:
    return msgspec.json.encode(value).decode()


def _read[T: (Strikes, Attempts, tuple[str, ...])](text: str, kind: type[T], default: T) -> T:
    """Decode the output of `text_of`. Invalid text, from a faulty member, gives `default`."""
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.MsgspecError, RecursionError:
        return default

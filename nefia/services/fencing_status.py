"""Reports which mechanisms fence each service, as `detail.fencing` in the status."""

from collections.abc import Callable, Iterator
from typing import TypeAlias

from attrs import frozen
from msgspec.structs import replace

from nefia.api.remarks.fencing import WeakFencing
from nefia.api.services import Fencing, ServiceDetail
from nefia.config.schema.top_level import RaftConfig
from nefia.config.validation.cluster import MIN_STOP_BUDGET, needs_nftables
from nefia.guard.ipc import FencingSupport
from nefia.guard.kinds.virtual_ip.service import EXPIRY_SECONDS, plain_lifetime
from nefia.guard.stop_budget import FENCE_AT, FENCE_TAKES, KEPT_BUDGET, extension_of

SYSTEMD_SECONDS = 0.1
"""The time allowed for systemd to notice the guard's death and to act on it."""
NFTABLES_SECONDS = 0.02
"""The kernel takes a renewal that is up to this late, and counts from its arrival."""
NFTABLES_NEEDED = (
    f"which a stop budget below {MIN_STOP_BUDGET * 1000:g} ms needs; make nftables work on this "
    "node, or raise heartbeat_timeout"
)
OK = "ok"
MISSING = "missing"
TOO_SLOW = "too_slow"


@frozen
class Mechanism:
    """One way in which a service is ended after the lease."""

    by: str
    """Its name in the status."""
    seconds: float
    """The longest time from the lease's end until it has acted."""
    missing: str = ""
    """The reason why this node lacks it; empty if the node has it."""
    needs_guard: bool = False
    """It does nothing while the guard is frozen or dead."""


Fences: TypeAlias = Callable[[ServiceDetail, FencingSupport, float], Iterator[Mechanism]]
"""Yields the mechanisms of a kind, given the guard's report and the stop budget in seconds."""


def describe(
    kind: str, fences: Fences, detail: ServiceDetail, means: FencingSupport, budget: float
) -> ServiceDetail:
    """Add the fencing to a service's `detail`. `budget` is the stop budget, in seconds."""
    mechanisms = list(fences(detail, means, budget))
    detail = replace(detail, fencing=tuple(_shown(each, budget) for each in mechanisms))
    faults = _if_weak(kind, mechanisms, budget)
    return detail.with_remarks(*faults) if faults else detail


def without_nftables(kind: str, raft: RaftConfig, why: str, *, expires: bool) -> list[WeakFencing]:
    """Return the fault that `describe` would find once such a service ran without nftables."""
    mechanisms = [Mechanism("nftables", NFTABLES_SECONDS, why)]
    if expires:
        mechanisms.append(Mechanism("lifetime", plain_lifetime(raft.leader_lease) + EXPIRY_SECONDS))
    return _if_weak(kind, mechanisms, raft.heartbeat_timeout - raft.leader_lease)


def _if_weak(kind: str, mechanisms: list[Mechanism], budget: float) -> list[WeakFencing]:
    unaided = [_shown(each, budget) for each in mechanisms if not each.needs_guard]
    if unaided and all(each.state != OK for each in unaided):
        return [WeakFencing(kind, unaided)]
    return []


def why_unsafe(detail: ServiceDetail, budget: float) -> str:
    """Return why a service must not go on running here, or "".

    A short stop budget is allowed only for services that the kernel fences.
    """
    if detail.lease_in_kernel is not False or not needs_nftables(budget):
        return ""
    return f"nftables holds no lease for it, {NFTABLES_NEEDED}"


def in_daemon(detail: ServiceDetail, means: FencingSupport, budget: float) -> Iterator[Mechanism]:
    yield Mechanism("daemon", FENCE_AT * budget)  # It freezes or dies with the daemon.


def of_commands(detail: ServiceDetail, means: FencingSupport, budget: float) -> Iterator[Mechanism]:
    yield from _of_processes(means, budget, 0.0)
    yield Mechanism("kill_timer", _killed(budget))
    no_unit = "the guard does not run as a systemd unit, so detached processes would outlive it"
    yield Mechanism("guard_unit", _killed(budget) + SYSTEMD_SECONDS, "" if means.unit else no_unit)


def of_unit(detail: ServiceDetail, means: FencingSupport, budget: float) -> Iterator[Mechanism]:
    yield from _of_processes(means, budget, SYSTEMD_SECONDS if means.no_cgroup else 0.0)
    yield Mechanism("fence_unit", _killed(budget) + SYSTEMD_SECONDS)


def in_kernel(detail: ServiceDetail, means: FencingSupport, budget: float) -> Iterator[Mechanism]:
    extension = extension_of(budget) if detail.lease_in_kernel else 0.0
    force = extension + FENCE_AT * (KEPT_BUDGET if extension else budget)
    yield Mechanism("guard", force, needs_guard=True)
    if detail.lease_in_kernel is not None:
        missing = "" if detail.lease_in_kernel else "nftables holds no lease; see the log"
        yield Mechanism("nftables", extension + NFTABLES_SECONDS, missing)
    if detail.lifetime_s:
        yield Mechanism("lifetime", detail.lifetime_s + EXPIRY_SECONDS)


def _of_processes(means: FencingSupport, budget: float, delay: float) -> Iterator[Mechanism]:
    yield Mechanism("guard", FENCE_AT * budget, needs_guard=True)
    yield Mechanism("cgroup", FENCE_AT * budget, means.no_cgroup, needs_guard=True)
    yield Mechanism("watchdog", _killed(budget) + delay, means.no_watchdog)


def _killed(budget: float) -> float:
    """Return the longest time from the lease's end until a frozen guard is killed.

    The worst case is a guard that freezes just after it has noticed that end.
    """
    return (FENCE_AT + FENCE_TAKES) * budget


def _shown(mechanism: Mechanism, budget: float) -> Fencing:
    within_ms = round(mechanism.seconds * 1000)
    budget_ms = round(budget * 1000)
    state = OK
    reason = None
    if mechanism.missing:
        state = MISSING
        reason = mechanism.missing
    elif within_ms > budget_ms:
        state = TOO_SLOW
        reason = f"it takes up to {within_ms} ms, and the stop budget is {budget_ms} ms"
    return Fencing(mechanism.by, state, within_ms, reason)

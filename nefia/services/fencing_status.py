"""Reports which mechanisms fence each service, as `detail.fencing` in the status."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from attrs import frozen

from nefia.config import EXTERNAL_KINDS
from nefia.config.validation.cluster import MIN_STOP_BUDGET, needs_nftables
from nefia.guard.ipc import FencingSupport
from nefia.guard.kinds.virtual_ip.service import EXPIRY_SECONDS
from nefia.guard.state_machine import FENCE_AT, FENCE_TAKES, KEPT_BUDGET, extension_of

KEPT_KINDS = ("address", "wireguard")
"""The kinds of service that the guard keeps after a lapse, if nftables holds their lease."""
SYSTEMD_SECONDS = 0.1
"""The time allowed for systemd to notice the guard's death and to act on it."""
NFTABLES_SECONDS = 0.02
"""The kernel takes a renewal that is up to this late, and counts from its arrival."""
NFTABLES_NEEDED = (
    f"which a stop budget below {MIN_STOP_BUDGET * 1000:g} ms needs; make nftables work on this "
    "node, or raise heartbeat_timeout"
)
OK, MISSING, TOO_SLOW = "ok", "missing", "too_slow"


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


def describe(
    kind: str, detail: Mapping[str, Any], means: FencingSupport, budget: float
) -> dict[str, Any]:
    """Return the keys to add to a service's `detail`. `budget` is the stop budget, in seconds."""
    mechanisms = list(_mechanisms(kind, detail, means, budget))
    shown: dict[str, Any] = {"fencing": [_shown(each, budget) for each in mechanisms]}
    unaided = [_shown(each, budget) for each in mechanisms if not each.needs_guard]
    if unaided and all(each["state"] != OK for each in unaided):
        reasons = "; ".join(f"{each['by']}: {each['reason']}" for each in unaided)
        shown["warning"] = (
            f"if nefia freezes here, a service of kind {kind} may run on two nodes ({reasons})"
        )
    return shown


def why_unsafe(detail: Mapping[str, Any], budget: float) -> str:
    """Return why a service must not go on running here, or "".

    A short stop budget is allowed only for services that the kernel fences.
    """
    if detail.get("lease_in_kernel", True) or not needs_nftables(budget):
        return ""
    return f"nftables holds no lease for it, {NFTABLES_NEEDED}"


def failure(names: Sequence[str], why_no_guard: str) -> str:
    """Return the error of services that should be gone by now, but may still run."""
    cause = why_no_guard or "the guard still finds something, or waits for the kernel"
    return (
        f"fencing has failed, and {', '.join(names)} may still run on this node: {cause}; look for "
        "processes in state D, and reboot this node if they stay"
    )


def _mechanisms(
    kind: str, detail: Mapping[str, Any], means: FencingSupport, budget: float
) -> Iterator[Mechanism]:
    force = FENCE_AT * budget
    # A guard that freezes just after it has noticed the lease's end is killed the latest.
    killed = force + FENCE_TAKES * budget
    if kind not in EXTERNAL_KINDS:
        yield Mechanism("daemon", force)  # It runs in the daemon, and freezes or dies with that.
        return
    extension = extension_of(budget) if detail.get("lease_in_kernel") else 0.0
    if extension:
        force = extension + FENCE_AT * KEPT_BUDGET
    yield Mechanism("guard", force, needs_guard=True)
    if kind in ("command", "hook", "systemd"):
        yield Mechanism("cgroup", force, means.no_cgroup, needs_guard=True)
        needs_systemd = kind == "systemd" and bool(means.no_cgroup)
        yield Mechanism("watchdog", killed + SYSTEMD_SECONDS * needs_systemd, means.no_watchdog)
    if kind in ("command", "hook"):
        yield Mechanism("kill_timer", killed)
        no_unit = "the guard does not run as a systemd unit, so detached processes would outlive it"
        yield Mechanism("guard_unit", killed + SYSTEMD_SECONDS, "" if means.unit else no_unit)
    if kind == "systemd":
        yield Mechanism("fence_unit", killed + SYSTEMD_SECONDS)
    if "lease_in_kernel" in detail:
        missing = "" if detail["lease_in_kernel"] else "nftables holds no lease; see the log"
        yield Mechanism("nftables", extension + NFTABLES_SECONDS, missing)
    if detail.get("lifetime_s"):
        yield Mechanism("lifetime", detail["lifetime_s"] + EXPIRY_SECONDS)


def _shown(mechanism: Mechanism, budget: float) -> dict[str, Any]:
    within_ms, budget_ms = round(mechanism.seconds * 1000), round(budget * 1000)
    state, reason = OK, None
    if mechanism.missing:
        state, reason = MISSING, mechanism.missing
    elif within_ms > budget_ms:
        state = TOO_SLOW
        reason = f"it takes up to {within_ms} ms, and the stop budget is {budget_ms} ms"
    return {"by": mechanism.by, "state": state, "within_ms": within_ms, "reason": reason}

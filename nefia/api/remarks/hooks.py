"""The warnings about the operator's own commands: hooks and `can_run`."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault, StatusWarning


class HookLinkMissing(MachineFault, tag="hook_link_missing"):
    """A tunnel's `PreUp` or `PostUp` names an interface that this machine does not have."""

    says = (
        "{hook} of {service} names the interface {interface}, which {node} does not have, so "
        "clients may not get through while {node} leads"
    )
    advice = (
        "make the hook fit all machines, as with -s NETWORK ! -o %i in a NAT rule, and change "
        "PostDown alike"
    )
    headline = "{node} lacks the interface {interface} that {service} needs"
    remedy = (
        "Compare the tunnel's file with `ip link` on that node, correct the file and push it. If "
        "the interface exists only while the services run, add this code to `ignore_warnings`."
    )
    lasts_seconds = 60.0  # After a boot, other programs may still be making their interfaces.
    subject_fields = ("node", "service", "interface")
    node: Public[str]
    service: Public[str]
    hook: Public[str]
    """`PreUp` or `PostUp`."""
    interface: Public[str]


class CheckStopsKeepalived(MachineFault, tag="check_stops_keepalived"):
    """A check stops keepalived to force a failover. nefia goes by its exit status alone."""

    says = "{check} of {service} stops keepalived {place}, which moves nothing"
    advice = "write exit 1 there instead"
    headline = "a check of {service} cannot make it fail over"
    remedy = "Write `exit 1` instead of that command, and push the script."
    service: Public[str]
    check: Public[str]
    """`can_run`, `check` or `ready`."""
    place: Public[str]
    """The script and the number of the line, or the check's own command."""


class ScriptLeavesFence(MachineFault, tag="script_leaves_fence"):
    """A command's script runs systemd-run, whose program nefia cannot stop."""

    says = "{service} runs systemd-run {place}, so that program may run on two nodes at once"
    advice = (
        "write a unit for it, and use kind: systemd. If it leaves nothing running, give the "
        "service accept_unfenced: true"
    )
    headline = "{service} may run on two nodes"
    remedy = (
        "Write a unit for that program, and use `kind: systemd`. If the command leaves nothing "
        "running, give the service `accept_unfenced: true`."
    )
    service: Public[str]
    place: Public[str]
    """The script and the number of the line."""


class DemotionFailed(StatusWarning, tag="demotion_failed"):
    """A hook's `on_demote` has failed after a crash."""

    remedy = (
        "Switch the service off by hand on that node, repair its `on_demote`, and then restart "
        "nefia there."
    )
    says = "{service} may still be on here, since its on_demote failed after a crash ({error})"
    advice = "switch it off by hand, and restart nefia to end this warning"
    service: Public[str]
    error: str


class PromotionNotRecorded(StatusWarning, tag="promotion_not_recorded"):
    """The disk cannot store the record that makes `on_demote` run after a power loss."""

    headline = "on_demote may not run after a power loss"
    says = (
        "the on_promote of {services} is not recorded in {directory}: {error}. After a power loss, "
        "on_demote may not run on this node"
    )
    advice = "free or repair that disk; the daemon keeps trying"
    remedy = "Free or repair the disk with that directory. The daemon keeps trying."
    services: Public[list[str]]
    directory: Public[str]
    error: str


class CheckCannotStart(StatusWarning, tag="check_cannot_start"):
    """A service's `can_run` command cannot be started on this node, so it counts as failed."""

    remedy = (
        "Install the `can_run` command on that node, or correct its path and permissions. `nefia "
        "config check` shows what is missing."
    )
    follows_from = ("node_unfit",)
    explains = ("node_unfit",)
    service: Public[str]
    cause: str

    says = "can_run of {service} cannot be started on this node: {cause}"

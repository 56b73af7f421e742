"""The warnings about the operator's own commands: hooks and `can_run`."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault, StatusWarning


class HookLinkMissing(MachineFault, tag="hook_link_missing"):
    """A tunnel's `PreUp` or `PostUp` names an interface that this machine does not have."""

    says = (
        "{hook} of {service} names the interface {interface}, which {node} does not have, so "
        "clients may not get through while {node} leads"
    )
    headline = "{node} lacks the interface {interface} that {service} needs"
    step = (
        "make the hook fit all machines, as with `-s NETWORK ! -o %i` in a NAT rule, and change "
        "`PostDown` alike. `ip link` on {node} shows what it has. If the interface exists only "
        "while the services run, add this code to `ignore_warnings`"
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
    headline = "a check of {service} cannot make it fail over"
    step = "write `exit 1` there instead, and push"
    service: Public[str]
    check: Public[str]
    """`can_run`, `check` or `ready`."""
    place: Public[str]
    """The script and the number of the line, or the check's own command."""


class EnvFileWritable(MachineFault, tag="env_file_writable"):
    """Every user of the machine can change a service's `env_file`."""

    headline = "any user can choose what {service} runs"
    step = "run `chmod o-w {path:sh}`, and check that nobody has changed the file"
    service: Public[str]
    path: Public[str]

    says = "any user can change {path}, and so choose what {service} runs"


class DemotionFailed(StatusWarning, tag="demotion_failed"):
    """A hook's `on_demote` has failed after a crash."""

    step = (
        "switch it off by hand on that node, repair its `on_demote`, and restart nefia there to "
        "end this warning"
    )
    says = "{service} may still be on here, since its on_demote failed after a crash ({error})"
    service: Public[str]
    error: str


class PromotionNotRecorded(StatusWarning, tag="promotion_not_recorded"):
    """The disk cannot store the record that makes `on_demote` run after a power loss."""

    headline = "on_demote may not run after a power loss"
    says = (
        "the on_promote of {services} is not recorded in {directory}: {error}. After a power loss, "
        "on_demote may not run on this node"
    )
    step = "free or repair that disk; the daemon keeps trying"
    services: Public[list[str]]
    directory: Public[str]
    error: str


class CheckCannotStart(StatusWarning, tag="check_cannot_start"):
    """A service's `can_run` command cannot be started on this node, so it counts as failed."""

    step = (
        "install the `can_run` command on that node, or correct its path and permissions. `nefia "
        "config check` shows what is missing"
    )
    follows_from = ("node_unfit",)
    explains = ("node_unfit",)
    service: Public[str]
    cause: str

    says = "can_run of {service} cannot be started on this node: {cause}"

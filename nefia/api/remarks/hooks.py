"""What is wrong with a tunnel's hooks on this node."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class HookLinkMissing(StatusWarning, tag="hook_link_missing"):
    """A tunnel's `PreUp` or `PostUp` names an interface that this machine does not have."""

    says = (
        "{hook} of {service} names the interface {interface}, which {node} does not have, so "
        "clients may not get through while {node} leads; make the hook fit all machines, as "
        "with -s NETWORK ! -o %i in a NAT rule, and change PostDown alike"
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

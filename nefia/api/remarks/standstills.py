"""Warnings about members that answer, but do not keep up with the log."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class MemberNotStoring(StatusWarning, tag="member_not_storing"):
    """The member answers the leader, but has stopped storing the entries that it is sent."""

    says = "{node} cannot take over, because it stores no new entries of the log"
    step = (
        "read the log of the daemon on {node}. If it refuses an entry, upgrade it to the newest "
        "version of nefia that any member runs. If it logs nothing, check the link between it and "
        "the leader"
    )
    scope = "cluster"
    node: Public[str]


class MemberNotApplying(StatusWarning, tag="member_not_applying"):
    """The member has committed entries in its log, but has stopped applying them to its state."""

    says = (
        "{node} cannot run the services, because it does not apply the committed entries of its log"
    )
    headline = "{node} cannot run the services"
    step = "read the log of the daemon on {node}, check its disk, and then restart the daemon"
    scope = "cluster"
    follows_from = ("node_unfit",)
    explains = ("node_unfit",)
    node: Public[str]

"""Writes to a share that are still in an old leader's cache, and the fence against them."""

from nefia.api.remarks.remark import Fault, Notice


class ShareNotSynced(Fault, tag="share_not_synced"):
    """A service with `shared_data` has stopped, and its last writes have not reached the share.

    The leader then gives up its services as after a lost lease. The sync is repeated until it
    succeeds.
    """

    headline = "a stopped service's writes have not reached its share"
    says = "a stopped service's last writes may not have reached {path}, whose sync says: {error}"
    step = "check the share's server, its free space, and this node's link to it"
    subject_fields = ("path",)
    path: str
    """The share's mount point."""
    error: str


class ShareNotFenced(Notice, tag="share_not_fenced"):
    """A service runs on a share whose pending writes nefia cannot hold back on this machine."""

    headline = "a share is not fenced"
    says = (
        "after a network cut, this node's pending writes to {path} can overwrite those of the next "
        "leader, since {reason}"
    )
    step = (
        "use NFS over TCP, on Linux 5.16 or later and under the shipped units "
        "(docs/guides/shares.md). Until then, switch a leader that was cut off from the share off "
        "before you reconnect it"
    )
    subject_fields = ("path",)
    path: str
    """The share's mount point."""
    reason: str


class ShareNotDiscarded(Fault, tag="share_not_discarded"):
    """Another node has run the services, and this one cannot get rid of its pending writes.

    Its gate stays shut, so no program on this machine reaches those NFS servers, and the node is
    not eligible to lead.
    """

    headline = "a former leader cannot discard its writes to a share"
    says = "the pending writes to {paths} could not be discarded, so NFS is blocked here: {error}"
    step = (
        "wait a minute for the next attempt. If this lasts, reboot this machine. Leave nefia's "
        "nftables tables in place, since they hold those writes back"
    )
    paths: tuple[str, ...]
    """The shares' mount points."""
    error: str

"""Writes to a share that are still in an old leader's cache, and the fence against them."""

from nefia.api.remarks.remark import Fault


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

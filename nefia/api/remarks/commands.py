"""The warnings about how the operator's programs are found."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class PathNotRootOnly(StatusWarning, tag="path_not_root_only"):
    """A service runs as root, and another user can change a program in the service's own `PATH`."""

    says = (
        "{service} runs as root, but another user can change the programs in its PATH, and so "
        "run commands as root: {reason}"
    )
    headline = "another user can change what {service} runs as root"
    remedy = (
        "Give the service a `user`, or let only root change the directories and programs of its "
        "`PATH`. Until then, a push that changes this service is refused."
    )
    service: Public[str]
    """The service's name."""
    reason: str
    """The path that another user can change, and how to correct that."""

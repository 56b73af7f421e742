"""The warnings about services that may outlive the lease."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class FencingFailed(StatusWarning, tag="fencing_failed"):
    """Services that should be gone may still run on this node."""

    remedy = (
        "Reboot that node now, unless the services have gone meanwhile: they may run on two nodes. "
        "Processes in state D point to a hung disk or mount."
    )
    lasts_seconds = 3.0  # After a guard's death, the next has confirmed by then that all is gone.
    services: Public[list[str]]
    cause: str

    def __str__(self) -> str:
        return (
            f"fencing has failed, and {', '.join(self.services)} may still run on this node: "
            f"{self.cause}; look for processes in state D, and reboot this node if they stay"
        )

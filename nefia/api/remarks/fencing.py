"""The faults and warnings about services that may outlive the lease."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault, StatusWarning
from nefia.api.services import Fencing


class WeakFencing(MachineFault, tag="weak_fencing"):
    """Nothing would end the services of a kind in time if the guard froze."""

    headline = "a service of kind {kind} is only weakly fenced"
    step = (
        "make one of the fencing mechanisms work, as by running nefia with its shipped systemd "
        "unit (docs/design/fencing.md)"
    )
    subject_fields = ("kind",)
    kind: Public[str]
    """The kind of service."""
    mechanisms: list[Fencing]
    """Those that work without the guard. None of them is `ok`."""

    def fact(self) -> str:
        why = "; ".join(f"{each.by}: {each.reason}" for each in self.mechanisms)
        return f"if nefia freezes here, a service of kind {self.kind} may run on two nodes ({why})"


class FencingFailed(StatusWarning, tag="fencing_failed"):
    """Services that should be gone may still run on this node."""

    headline = "fencing has failed, so services may run twice"
    says = "fencing has failed, and {services} may still run on this node: {cause}"
    step = (
        "if they still run, reboot that node now: they may run on two nodes. Processes in state D "
        "point to a hung disk or mount"
    )
    event = "fencing_failed"
    lasts_seconds = 3.0  # After a guard's death, the next has confirmed by then that all is gone.
    services: Public[list[str]]
    cause: str

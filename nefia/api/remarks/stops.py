"""The faults about a service's stop."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault


class StopFailed(Fault, tag="stop_failed"):
    """A planned stop has failed, or had to kill the service, which may have been saving its data.

    It is reported for ten minutes, or until the service's next stop on that node. A restart of
    nefia or of the machine does not end it.
    """

    headline = "{service} did not stop cleanly"
    step = (
        "check its data, and read `nefia service logs {service:sh}`. If it needs more time, raise "
        "its unit's `TimeoutStopSec=`, its container's `stop_grace_period`, or its `stop_timeout`"
    )
    lasts_seconds = 0.0
    service: Public[str]
    error: str

    says = "{service} did not stop cleanly here, and may have lost what it had not saved: {error}"

    def has_lapsed(self, age_seconds: float) -> bool:
        return True


class UnitNotStopped(Fault, tag="unit_not_stopped"):
    """The `ExecStop=` of a oneshot unit has failed, so a volume, for example, is still mounted.

    nefia repeats it every five seconds until it succeeds.
    """

    headline = "the stop of {unit} has failed"
    step = (
        "find the cause in `journalctl -u {unit:sh}` on that node, such as a process that keeps a "
        "volume busy, and end it. If you have undone the unit's work by hand, run `systemctl "
        "reset-failed {unit:sh}`"
    )
    subject_fields = ("unit",)
    unit: Public[str]

    says = "what {unit} has set up may still be on this node, since its stop fails and is repeated"

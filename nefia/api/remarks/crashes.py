"""The notice about a crash loop."""

from nefia.api.fields import Public
from nefia.api.remarks.faults import rough_duration
from nefia.api.remarks.remark import Notice


class ServiceKeepsFailing(Notice, tag="service_keeps_failing"):
    """A service has started, run and then failed three times within an hour. The notice ends once
    there has been no failure for as long as those three took, and for at least ten minutes."""

    headline = "service {service} keeps failing"
    remedy = (
        "Read the service's output with `nefia service logs NAME`, and repair the cause. "
        "`nefia cluster history` shows the first errors. The notice ends by itself once the "
        "service has run without a failure for ten minutes, or longer after a slow loop."
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    lasts_seconds = 0.0
    service: Public[str]
    failures: int
    """How many of its last failures are counted."""
    within_ms: int
    """The time from the first of them to the last."""
    error: str
    """The last error in the history."""
    must_run_ms: int | None = None
    """If the service runs again, how long it has to run in all for the notice to end."""

    def fact(self) -> str:
        how = f"{self.failures} times within {rough_duration(self.within_ms)}: {self.error}"
        if self.must_run_ms is None:
            return f"service {self.service} keeps failing after it has started, {how}"
        return (
            f"service {self.service} runs again, and this notice ends once it has run for "
            f"{rough_duration(self.must_run_ms)}; it had failed {how}"
        )

    def title(self) -> str:
        if self.must_run_ms is None:
            return super().title()
        return f"service {self.service} has kept failing, and runs again"

    def first_step(self) -> str:
        logs = f"nefia service logs {self.service}"
        if self.must_run_ms is None:
            return f"Read its output with {logs}, and repair the cause."
        return f"Unless the cause is repaired, read its output with {logs}."

"""The notice about a crash loop."""

from nefia.api.fields import Public
from nefia.api.remarks.faults import rough_duration
from nefia.api.remarks.remark import Notice


class ServiceKeepsFailing(Notice, tag="service_keeps_failing"):
    """A service has started, run and then failed three times within an hour. The notice ends once
    there has been no failure for as long as those three took, and for at least ten minutes."""

    headline = "service {service} keeps failing"
    step = (
        "read its output with `nefia service logs {service}`, and repair the cause. `nefia cluster "
        "history` shows the first errors"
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

    def chosen_step(self) -> str:
        if self.must_run_ms is None:
            return self.step
        return "unless the cause is repaired, read its output with `nefia service logs {service}`"

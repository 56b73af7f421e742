"""The warnings and notices about Compose projects."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice, StatusWarning


class StrayContainerRuns(StatusWarning, tag="stray_container_runs"):
    """A container of a Compose project runs outside nefia's fence, and has not stopped yet."""

    headline = "a container of {service} may run on two nodes"
    step = "if it still runs on that node, end it now with `docker kill {container}`"
    subject_fields = ("service", "container")
    service: Public[str]
    """The service's name."""
    container: Public[str]
    """The container's name."""
    error: str
    """Why it still runs."""

    says = (
        "{container} of {service} runs on this node although nefia has not started it, so it may "
        "run on two nodes: {error}"
    )


class OneOffContainerRuns(Notice, tag="one_off_container_runs"):
    """A container from `docker compose run` runs. nefia neither stops nor fences it."""

    headline = "a container of {service} that was started by hand is not fenced"
    step = "let it finish, if it may run beside the leader's containers"
    subject_fields = ("service", "container")
    service: Public[str]
    """The service's name."""
    container: Public[str]
    """The container's name."""

    says = "{container} was started in the project of {service} by hand, and is not fenced"

"""The warnings and notices about Compose projects."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import KeyMissing, Notice, StatusWarning


class StrayContainerRuns(StatusWarning, tag="stray_container_runs"):
    """A container of a Compose project runs outside nefia's fence, and has not stopped yet."""

    headline = "a container of {service} may run on two nodes"
    remedy = "If the container still runs on that node, end it now with `docker kill NAME`."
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
    advice = "if it still runs, end it now with docker kill {container}"


class OneOffContainerRuns(Notice, tag="one_off_container_runs"):
    """A container from `docker compose run` runs. nefia neither stops nor fences it."""

    headline = "a container of {service} that was started by hand is not fenced"
    remedy = "Let it finish, if it may run beside the leader's containers."
    subject_fields = ("service", "container")
    service: Public[str]
    """The service's name."""
    container: Public[str]
    """The container's name."""

    says = "{container} was started in the project of {service} by hand, and is not fenced"
    advice = "let it finish, if it may run beside the leader's containers"


class ProjectNotFenced(KeyMissing, tag="project_not_fenced"):
    """A container can start processes outside the fence, as with Docker's socket.

    Those would go on beside the next leader's. A project has this fault if it ran before 0.10.0.
    """

    headline = "a container of {service} can start processes that are not fenced"
    remedy = (
        "Take that right out of the Compose file. Add `accept_unfenced: true` to the service only "
        "if the container starts nothing that does harm on two nodes. Mounting a socket read-only "
        "does not limit it."
    )
    subject_fields = ("service", "part", "right")
    service: Public[str]
    part: Public[str]
    """The service of the Compose file."""
    right: str
    """What lets it do so."""

    says = (
        "{part} of {service} has {right}, so it can start processes outside the fence, which may "
        "then run on two nodes"
    )
    advice = "take that out, or give the service accept_unfenced: true if it starts no such process"


class ComposeKeyUnsupported(KeyMissing, tag="compose_key_unsupported"):
    """A Compose file has a key of which nefia does not know that it is safe in a failover.

    A project has this fault if it ran before 0.10.0.
    """

    headline = "the project of {service} has a key that nefia does not support"
    remedy = "Take the key out of the Compose file, and push."
    subject_fields = ("service", "part", "key")
    service: Public[str]
    part: Public[str]
    """The service of the Compose file, or `the top level`."""
    key: Public[str]

    says = (
        "{part} of {service} has {key}, which nefia does not support, since it could escape the "
        "fence or the checks"
    )
    advice = "take it out of the Compose file"


class ReadOnlyVolumeUndeclared(KeyMissing, tag="read_only_volume_undeclared"):
    """A container reads a local volume, which is old or empty on the other machines.

    A project has this fault if it ran before 0.10.0.
    """

    headline = "{service} reads a volume that a failover leaves behind"
    remedy = (
        "Use a bind mount and list it under `files`, or name the volume in the service's `data` or "
        "`accept_local_data`."
    )
    subject_fields = ("service", "volume")
    service: Public[str]
    volume: Public[str]

    says = "{service} reads the local volume {volume}, which a failover would leave behind"
    advice = "use a bind mount from files:, or name it under data: or accept_local_data:"


class ProjectNotRead(KeyMissing, tag="project_not_read"):
    """Compose cannot read a project that ran before 0.10.0, so its keys are unknown."""

    headline = "the project of {service} cannot be read"
    remedy = "Run `nefia config check` on that node, which names the cause."
    service: Public[str]

    says = "the project of {service} cannot be read on this node"
    advice = "run nefia config check, which names the cause"

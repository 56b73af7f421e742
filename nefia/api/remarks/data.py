"""Why a service with `data` or `shared_data` waits, and where it is pinned."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, Impact, Notice

AFTER_RECOVERY = (
    "A service with data or shared_data waits until you run this on the server that has its newest "
    "data: nefia data accept --accept-loss"
)
UNDER_THE_MOUNT = (
    "If a local directory was accepted in its place, the data and the token are there, perhaps "
    "under the mount point: copy them to the share with cp -a (docs/guides/data.md)"
)


class DataFault(Fault):
    """A service waits on the leader, because its data is not known to be there."""

    scope = "cluster"
    impact = Impact.OUTAGE
    subject_fields = ("service",)
    service: Public[str]


class DataElsewhere(DataFault, tag="data_elsewhere"):
    """A service's `data` is on a node that does not lead. The other services run."""

    headline = "service {service} is down without {holder}"
    says = "service {service} waits for {holder}, which has its data"
    step = (
        "bring {holder} back, resume it if it is drained, or wait if it has just returned. A node "
        "that has failed lately first has to prove itself, unless you run "
        "`nefia cluster transfer-leader --to {holder}`. "
        "Only if its data is lost for good, restore your backup of the data on another server, and "
        "run `nefia data accept --accept-loss` there. For a dump, follow "
        "docs/guides/restore-dump.md instead"
    )
    holder: Public[str]


class DataNotAccepted(DataFault, tag="data_not_accepted"):
    """The cluster does not know which directory has a service's data."""

    headline = "service {service} waits for nefia data accept"
    step = "run `nefia data accept` on the server that has the newest data"
    path: str
    is_after_recovery: Public[bool] = False
    """The cluster was recovered or restored, and may have forgotten that the data has moved. The
    command then needs `--accept-loss`."""

    def fact(self) -> str:
        since = " since the cluster was recovered or restored" if self.is_after_recovery else ""
        return f"service {self.service} waits, since {self.path} has not been accepted{since}"

    def chosen_step(self) -> str:
        if self.is_after_recovery:
            return (
                "find the server with the newest data. Once you know it, run `nefia data accept "
                "--accept-loss` there"
            )
        return self.step


class DataMissing(DataFault, tag="data_missing"):
    """A directory is not the one that was accepted, as when a share is not mounted.

    If it only cannot be read, a service that runs already goes on.
    """

    headline = "service {service} does not find its data on {node}"
    step = (
        f"mount its disk or share. {UNDER_THE_MOUNT}. Only if the data is lost for good, restore "
        "your backup of it, go to {node} and run `nefia data accept --accept-loss {path:sh}`. For "
        "a dump, follow docs/guides/restore-dump.md instead"
    )
    node: Public[str]
    path: str
    error: str = ""
    """Why it cannot be read. Empty if it only lacks the token."""
    is_absent: Public[bool] = False
    """That node has found no directory at this path."""

    def fact(self) -> str:
        if self.error:
            return f"{self.node} cannot read {self.path} for {self.service}: {self.error}"
        if self.is_absent:
            return f"{self.node} has no directory {self.path} for {self.service}"
        return (
            f"{self.path} on {self.node} is not the directory with the data of {self.service}, "
            "since it lacks the token of nefia data accept"
        )

    def chosen_step(self) -> str:
        return "repair or mount its disk or share on {node}" if self.error else self.step


class DataLeft(DataFault, tag="data_left"):
    """A service no longer declares a directory that it has written to, so it does not start."""

    headline = "service {service} would start without its data"
    step = (
        "declare that directory as before. Or stop the service, copy the data to its new place, "
        "and run `nefia data accept` with the new nefia.yaml; `--accept-loss` gives the data up "
        "instead"
    )
    path: str
    former: Public[str]
    """The service that has written to it. If that is gone, this one may be it by another name."""

    def fact(self) -> str:
        if self.former == self.service:
            return f"{self.service} has its data in {self.path}, and would start without it"
        return (
            f"{self.service} may be {self.former} under another name, and would start without its "
            f"data in {self.path}"
        )

    @property
    def if_unrelated(self) -> str:
        """The beginning of a step, for a service that only seems to be `former`. Otherwise ""."""
        if self.former == self.service:
            return ""
        return (
            f"if {self.service} is another program and does not use that directory, first push "
            f"the removal of {self.former} alone, and then the change of {self.service}. Otherwise "
        )

    def chosen_step(self) -> str:
        return self.step if self.former == self.service else "{if_unrelated}" + self.step


class DataUndeclared(Fault, tag="data_undeclared"):
    """A unit writes or has saved a file outside the directories that its service declares.

    The unit goes on, but a push that changes it fails, and a switchover is refused.
    """

    headline = "service {service} would lose data in a failover"
    says = (
        "{service} does not declare {directories}, where it writes {file}, so another node would "
        "start it without those files"
    )
    step = (
        "add that to the service's `data:` on the server that has it, and run `nefia data accept` "
        "and `nefia config push` there. If those files may be lost, add their directory to "
        "`accept_local_data` instead"
    )
    scope = "cluster"
    service: Public[str]
    directories: tuple[str, ...]
    file: str
    """One of the files."""
    shares: tuple[str, ...]
    """The service's `shared_data`. If the files belong there, the program's own configuration has
    to name that directory."""

    def chosen_step(self) -> str:
        if not self.shares:
            return self.step
        return (
            "name {shares} in the program's own configuration, and in the unit's "
            "`ReadWritePaths=` if it has `ProtectSystem=strict`. List those files in `files:`, and "
            "push. First stop the program and copy its data to the share, since a copy there is "
            "out of date. An earlier leader may have further data in that directory "
            "(docs/guides/data.md). If those files may be lost, add their directory to "
            "`accept_local_data` instead"
        )


class DataPinned(Notice, tag="data_pinned"):
    """A service has `data`, so it is down whenever the node with that data is."""

    says = "service {service} has no standby, since its data is only on {holder}"
    step = "for a failover, use a share, Litestream or Patroni, as docs/guides/data.md describes"
    is_routine = True
    scope = "cluster"
    is_replicated = True
    service: Public[str]
    holder: Public[str]

"""The faults of the cluster itself. They fail `status --check`, and cannot be ignored."""

import math

from nefia.api.fields import HIDDEN, Public
from nefia.api.remarks.remark import Coded, Impact, StatusFault
from nefia.base.text import format_duration

SLOW_START_SECONDS = 120.0
"""A service without an error may just be slow to start or to stop, for this long."""


def rough_duration(ms: float) -> str:
    """Round long durations to seconds, so that they can be read at a glance."""
    seconds = max(0.0, ms / 1000)
    return format_duration(round(seconds) if seconds >= 10 else round(seconds, 2))


class NoLeader(StatusFault, tag="no_leader"):
    """This node knows no leader. Unless it is cut off from a majority, no service runs."""

    says = "no leader is known"
    step = (
        "start the machines that are down, or repair the network between them. `nefia why` says "
        "what is missing for an election"
    )
    impact = Impact.OUTAGE
    lasts_seconds = math.inf  # Only a leader could record it.


class NotAVoter(StatusFault, tag="not_a_voter"):
    """This node has not joined a cluster, was removed, or is still catching up."""

    says = "{node} is not a voter: its state is {state}"
    step = (
        "keep a learner running: it becomes a voter once it has caught up. If that takes long, "
        "check its link to the leader. Any other node must be added with `nefia cluster add-peer`; "
        "`nefia why` on that node says what to do first"
    )
    lasts_seconds = 600.0  # A new member first receives the whole state.
    node: Public[str]
    state: Public[str]
    """`Uninitialized`, `Removed` or `Learner`."""


class MemberUnreachable(StatusFault, tag="member_unreachable"):
    """A member does not answer, so the cluster survives one failure less."""

    step = (
        "check that {node} has power and network, and run `nefia why` there. That looks for a "
        "stopped or frozen daemon, a firewall, a changed address, a full disk or a lack of CPU. If "
        "the machine is gone for good, replace it (docs/operate/members.md)"
    )
    scope = "cluster"
    explains = ("no_leader",)
    node: Public[str]
    address: Public[str] = ""
    """Its Raft address."""
    silent_ms: int | None = None
    """For how long it has been silent. Null if it has never answered."""
    is_connected: bool = False
    """True while its connections have not ended, as at first after a loss of power."""
    is_stopped: bool = False
    """True if its daemon was stopped."""
    link_error: Public[str] = ""
    """Why the last attempt to connect has failed."""
    dials_in: bool = False
    """True if it connects to this node, although this node cannot connect to it."""

    def fact(self) -> str:
        who = f"{self.node} ({self.address})" if self.address else self.node
        silence = "" if self.silent_ms is None else f" for {rough_duration(self.silent_ms)}"
        if self.is_connected:
            return f"{who} is connected, but has not answered{silence or ' yet'}"
        if self.dials_in:
            return f"{who} is up, but has accepted no connection{silence}"
        cause = "its daemon was stopped" if self.is_stopped else self.link_error
        return f"{who} has been unreachable{silence}" + (f": {cause}" if cause else "")

    def chosen_step(self) -> str:
        if self.dials_in:
            return "run `nefia why` on {node}, which looks for a firewall or a changed address"
        if self.is_stopped:
            return "unless {node} is just rebooting, switch it on or start nefia there"
        return self.step

    def title(self) -> str:
        if self.dials_in:
            return f"{self.node} is cut off"
        if self.is_stopped:
            return f"nefia is stopped on {self.node}"
        return f"{self.node} is down, or cut off"


class VotersSilent(StatusFault, tag="voters_silent"):
    """A voter does not count toward a majority, and this node cannot tell which."""

    says = "not all voters answer"
    step = (
        "find the voter that lags or is unreachable in `nefia cluster members -o wide`. Check its "
        "daemon, its log and its link to the leader"
    )
    scope = "cluster"
    follows_from = ("member_unreachable", "log_in_repair")


class LogInRepair(StatusFault, tag="log_in_repair"):
    """A member has found corruption in its log, and fetches the lost entries from the others."""

    says = "{node} is repairing its corrupt log"
    step = (
        "delete nothing, and keep all members running: {node} fetches the lost entries from them "
        "by itself. Then check its disk. If you do not see what the repair waits for, run `nefia "
        "why` there"
    )
    scope = "cluster"
    explains = ("node_unfit",)
    node: Public[str]


class DiskHangs(StatusFault, tag="disk_hangs"):
    """A write to the data directory does not finish."""

    headline = "a write hangs on {node}"
    step = (
        "look for failing storage, a running fsfreeze or backup, and a CPU limit on that machine. "
        "On a virtual machine, `top` shows stolen time as `st`"
    )
    follows_from = ("disks_stalled",)
    explains = ("node_unfit",)
    node: Public[str]
    pending_ms: int
    """The age of the write."""

    def fact(self) -> str:
        pending = rough_duration(self.pending_ms)
        return (
            f"the disk of {self.node} hangs, or CPU time is too short there: a write has been "
            f"pending for {pending}"
        )


class NodeUnfit(StatusFault, tag="node_unfit"):
    """A server could not run the services if it had to."""

    headline = "{node} is not eligible to lead"
    step = (
        "repair the cause on {node}, which then becomes eligible by itself. It may be a failing "
        "check, or a service that its configuration lacks. If you do not see the cause, run `nefia "
        "why` there"
    )
    scope = "cluster"
    node: Public[str]
    cause: Coded

    def fact(self) -> str:
        return f"{self.node} is not eligible to lead: {self.cause.message}"


class ServiceDown(StatusFault, tag="service_down"):
    """A service that no operator has stopped does not run on the leader. Without an error, it may
    only need more time to start."""

    headline = "service {service} is down"
    step = (
        "read its output with `nefia service logs {service}`, and repair the cause. `nefia service "
        "list` shows the error. nefia keeps trying to start the service"
    )
    scope = "cluster"
    impact = Impact.OUTAGE
    lasts_seconds = 15.0
    follows_from = ("data_elsewhere", "data_not_accepted", "data_missing", "data_left")
    service: Public[str]
    state: Public[str]
    """Its state on the leader."""
    leader: Public[str]
    error: str = ""
    waits_for: str = ""
    """What its start still waits for."""
    held_up_by: Public[str] = ""
    """The service that it needs, and that does not run. Only that service's fault is recorded, and
    alerts. Empty if there is none."""
    holds_up: Public[tuple[str, ...]] = ()
    """The services that wait for this one."""
    queues: Public[tuple[str, ...]] = ()
    """The queues that it works on, and that no running service works on."""

    def fact(self) -> str:
        why = self.error or self.waits_for
        # The status page derives this fault from a status whose errors are hidden already.
        error = "" if why in ("", HIDDEN) else f": {why}"
        return f"service {self.service} is down ({self.state} on {self.leader}){error}"

    def has_lasted(self, seconds: float) -> bool:
        if self.held_up_by:
            return False
        return seconds >= (self.lasts_seconds if self.error else SLOW_START_SECONDS)

    def chosen_step(self) -> str:
        if self.held_up_by:
            return (
                "see with `nefia service list` why {held_up_by} does not run yet. Once it runs, "
                "{service} starts by itself"
            )
        if self.error and self.holds_up:
            return (
                f"{self.step}. If {{holds_up}} can do without it, run `nefia service stop "
                "{service}`"
            )
        if self.error:
            return self.step
        return "if it does not run soon, read its output with `nefia service logs {service}`"


class WorkerAwaitsJobs(StatusFault, tag="worker_awaits_jobs"):
    """A switchover, `nefia service stop` or a changed configuration stops a worker, and its jobs
    may finish first."""

    headline = "service {service} waits for its running jobs"
    says = "service {service} takes no new tasks on {leader} until the running jobs have finished"
    step = (
        "wait for the jobs, which takes the worker's `stop_timeout` at most. If a switchover is no "
        "longer wanted, run `nefia cluster transfer-leader --cancel`. If it cannot wait, end the "
        "jobs; for nefia's queue, use `nefia queue list` and `nefia queue cancel`"
    )
    scope = "cluster"
    lasts_seconds = 3600.0  # It is planned, and the clients are served meanwhile.
    service: Public[str]
    leader: Public[str]


class ServiceMissing(StatusFault, tag="service_missing"):
    """The cluster runs a service that the leader's nefia.yaml lacks."""

    says = "service {service} is down: leader {leader} does not have it"
    step = (
        "add the service to the nefia.yaml of {leader} and reload it, or move the leadership with "
        "`nefia cluster transfer-leader`"
    )
    scope = "cluster"
    impact = Impact.OUTAGE
    service: Public[str]
    leader: Public[str]

"""The warnings and notices of a node: its disk, its memory, its peers and its standbys."""

import shlex

from nefia.api.fields import Public
from nefia.api.remarks import fact_of
from nefia.api.remarks.causes import AnyCause, IsDrained, PriorityLowered, TooFewVotes, stalled_on
from nefia.api.remarks.remark import Coded, Impact, MachineFault, Notice, StatusWarning
from nefia.api.remarks.worded import Worded
from nefia.base.text import format_duration, format_size

# Clocks.


class ClocksDiffer(Notice, tag="clocks_differ"):
    """The clocks of two members are over a second apart. No other two are further apart."""

    step = "synchronize all clocks with NTP"
    follows_from = ("clocks_strand_clients", "clock_overruled")
    scope = "cluster"
    behind: Public[str]
    ahead: Public[str]
    seconds: int

    def fact(self) -> str:
        return _skew(self.behind, self.ahead, self.seconds)


class ClocksStrandClients(StatusWarning, tag="clocks_strand_clients"):
    """Two servers' clocks are over 5 s apart, and WireGuard refuses a handshake from the past."""

    headline = "the clock of {behind} is behind that of {ahead}"
    step = "synchronize all clocks with NTP"
    scope = "cluster"
    behind: Public[str]
    ahead: Public[str]
    seconds: int

    def fact(self) -> str:
        return (
            f"{_skew(self.behind, self.ahead, self.seconds)}, so a hub that moves to {self.behind} "
            "cannot call its idle clients for up to that long"
        )


def _skew(behind: str, ahead: str, seconds: int) -> str:
    return f"the clock of {behind} is {format_duration(seconds)} behind that of {ahead}"


# Disks.


class LowDisk(StatusWarning, tag="low_disk"):
    """The disk with the data directory is nearly full."""

    headline = "the disk with the data directory is nearly full"
    step = "free space on that disk, or enlarge it. Delete nothing in nefia's data directory"
    event = "disk_low"
    lasts_seconds = 0.0
    free_bytes: int
    size_bytes: int
    path: Public[str] = ""
    """The data directory. Empty if an older version has reported it."""

    def fact(self) -> str:
        if self.size_bytes >= 2**30:
            room = f"{self.free_bytes / 2**30:.1f} of {self.size_bytes / 2**30:.1f} GiB"
        else:
            room = f"{format_size(self.free_bytes)} of {format_size(self.size_bytes)}"
        directory = f"the data directory {self.path}".rstrip()
        return (
            f"the disk with {directory} has only {room} free, and this node stops working when it "
            "is full"
        )


class DisksStalled(StatusWarning, tag="disks_stalled"):
    """These members do not finish their writes. A throttled processor can look the same."""

    headline = "writes do not finish on {nodes}"
    step = (
        "look for failing storage, a running fsfreeze or backup, and a CPU limit on those "
        "machines. On a virtual machine, `top` shows stolen time as `st`"
    )
    follows_from = ("node_unfit",)
    explains = ("node_unfit",)
    scope = "cluster"
    impact = Impact.LIMITATION
    nodes: Public[tuple[str, ...]]
    changes_fail: bool
    """True if the leader's disk is among them, or the others are no majority."""

    def fact(self) -> str:
        return f"{'changes fail, because ' if self.changes_fail else ''}{stalled_on(self.nodes)}"

    def actual_impact(self) -> Impact:
        return self.impact if self.changes_fail else Impact.NONE


class LostEntries(StatusWarning, tag="entries_lost"):
    """A node has lost acknowledged entries. `record` is a line of this node's `file`."""

    headline = "acknowledged changes are lost"
    step = (
        "check whether recent changes are missing, and make them again. Once you have, delete "
        "{file} to end this warning. Never revert a member to a snapshot of its machine"
    )
    event = "entries_lost"
    lasts_seconds = 0.0
    says = "{record}"
    record: Public[str]
    file: Public[str]


class MemberKnowsOfLoss(StatusWarning, tag="member_entries_lost"):
    step = "run `nefia cluster status` on {node}, and follow its warning about the lost entries"
    scope = "cluster"
    follows_from = ("entries_lost",)
    says = "{node} knows of acknowledged entries that a node has lost"
    node: Public[str]


class MemberNotFenced(StatusWarning, tag="member_not_fenced"):
    step = (
        "run `nefia cluster status` on {node}. If the warning stays, reboot it: its services may "
        "run on two nodes"
    )
    scope = "cluster"
    follows_from = ("fencing_failed",)
    says = "{node} could not fence its services, and may still run some"
    node: Public[str]


class LogWasRepaired(Notice, tag="log_was_repaired"):
    """This node has found corruption in its log at its start, and the others have repaired it."""

    headline = "a corrupt log was repaired"
    says = "this node's log was corrupt, and was repaired from the other members"
    step = "check that machine's disk. No data is lost"
    alerts = True
    event = "log_was_damaged"
    lasts_seconds = 0.0

    def has_lapsed(self, age_seconds: float) -> bool:
        return True


# The processor.


class CpuStarved(StatusWarning, tag="cpu_starved"):
    """A member's daemon repeatedly waits for the processor, as on a throttled machine."""

    headline = "{node} gets too little CPU time"
    step = (
        "look for a CPU limit on {node}, its container or `nefia.service`, for used-up CPU "
        "credits, for other busy programs, and for swapping. `top` shows stolen time as `st`. "
        "Meanwhile, `nefia cluster drain {node}` keeps the services off it"
    )
    says = (
        "{node} gets too little CPU time: its daemon has waited {late_ms} ms for the processor, "
        "again and again, so it answers late"
    )
    scope = "cluster"
    # It does not explain `member_unreachable`, since a starved member can die like any other.
    explains = ("node_unfit", "slow_voters", "leader_stuck", "no_standby_ready")
    node: Public[str]
    late_ms: int
    """A typical wait when the warning began."""


class CpuScarce(Notice, tag="cpu_scarce"):
    """This node's daemon often waits long for the processor, but its timeouts still bear that."""

    headline = "{node} is short of CPU time"
    step = CpuStarved.step
    alerts = True
    lasts_seconds = 60.0
    says = (
        "{node} is short of CPU time: its daemon often waits long for the processor, so changes "
        "and switchovers are slow"
    )
    node: Public[str]


# The network and the lease.


class SlowVoters(StatusWarning, tag="slow_voters"):
    """These voters always answer late."""

    headline = "voters answer late"
    step = (
        "check their links and their load. If they are just far away, raise the timeouts below "
        "`cluster.raft` on all nodes"
    )
    scope = "cluster"
    follows_from = ("member_unreachable", "disks_stalled")
    answer_ms: dict[str, int]
    """How long each of them takes to answer."""
    limit_ms: int
    """The longest that a majority may take."""

    def fact(self) -> str:
        took = ", ".join(f"{voter} after {ms} ms" for voter, ms in self.answer_ms.items())
        return (
            f"voters answer late: {took}. If a majority takes more than {self.limit_ms} ms (0.8 of "
            "leader_lease), the lease runs out again and again"
        )

    def may_be_due_to(self, member: str) -> bool:
        return member in self.answer_ms


class LeaderStuck(StatusWarning, tag="leader_stuck"):
    headline = "changes fail on the leader {leader}"
    step = (
        "repair the storage, the links or the lack of CPU time that keeps a majority from storing "
        "changes. Until then, running services are not stopped, but nothing can be changed. If you "
        "do not see the cause, run `nefia why` on the leader"
    )
    scope = "cluster"
    impact = Impact.LIMITATION
    follows_from = ("disks_stalled",)
    says = (
        "changes fail, because {cause}. {leader} stays the leader unless another node shows that "
        "it could commit"
    )
    leader: Public[str]
    cause: AnyCause
    """Why it cannot commit."""


class LargeMessagesLost(StatusWarning, tag="large_messages_lost"):
    """Only small messages pass between each of these pairs of members."""

    headline = "large messages between members are lost"
    step = (
        "suspect the MTU: test it with `ping -M do -s SIZE`, and lower that of the members' "
        "interfaces to what passes. A full conntrack table, a firewall that drops new connections, "
        "or a member with hardly any CPU time looks the same"
    )
    scope = "cluster"
    explains = ("leader_stuck", "no_standby_ready")
    links: Public[list[list[str]]]

    def fact(self) -> str:
        links = ", and between ".join(" and ".join(pair) for pair in self.links)
        return f"large messages are lost between {links}, although small ones pass"


class UdpUnavailable(StatusWarning, tag="udp_unavailable"):
    """The leader's datagrams do not arrive. `port_error` is set if this node cannot listen."""

    headline = "the Raft port does not work for UDP"
    step = "open the Raft port for UDP as well as TCP between all members"
    leader: Public[str]
    port_error: Public[str]
    wait_seconds: float
    """How long services wait here after a crash of the leader."""

    def fact(self) -> str:
        why = self.port_error or f"UDP from {self.leader} to this node's Raft port does not arrive"
        return (
            f"{why}, so a brief network interruption may cause a failover, and after a crash of "
            f"the leader services wait up to {format_duration(self.wait_seconds)} here"
        )


class LeaseTooShort(StatusWarning, tag="lease_too_short"):
    """A shortened `leader_lease` has repeatedly run out, or nearly."""

    headline = "leader_lease is too short"
    step = (
        "raise the timeouts below `cluster.raft` on all nodes. Without those keys, the defaults "
        "apply"
    )
    lease_seconds: float
    times: int
    """How often it has run out, or nearly, in the last `within_seconds`."""
    within_seconds: float

    def fact(self) -> str:
        return (
            f"leader_lease ({format_duration(self.lease_seconds)}) is too short for this machine "
            f"or network: it ran out, or nearly did, {self.times} times within "
            f"{format_duration(self.within_seconds)}, and the services are interrupted whenever it "
            "runs out"
        )


class ServicesInterrupted(StatusWarning, tag="services_interrupted"):
    """This node's lease has lapsed again and again, and each time a service was stopped."""

    headline = "the services are interrupted again and again"
    step = (
        "check its links to the other nodes and its load, or raise the timeouts below "
        "`cluster.raft` on all nodes"
    )
    times: int
    """How often that has happened in the last `within_seconds`."""
    within_seconds: float

    def fact(self) -> str:
        return (
            f"this node has lost its majority {self.times} times within "
            f"{format_duration(self.within_seconds)}, and each time services stopped"
        )


class LeaseReturned(Notice, tag="lease_returned"):
    """The lease ran out and came back without an election."""

    headline = "the lease ran out and came back"
    step = (
        "if it recurs, look for lost packets or an overloaded machine, or raise the timeouts below "
        "`cluster.raft`"
    )
    follows_from = ("services_interrupted", "lease_too_short")
    times: int
    """How often that has happened in the last `within_seconds`."""
    within_seconds: float
    udp_works: bool
    """False if no member has answered by UDP, as when the Raft port is open only for TCP."""

    def fact(self) -> str:
        return (
            "this node's lease ran out and came back without an election, "
            f"{'once' if self.times == 1 else f'{self.times} times'} within "
            f"{format_duration(self.within_seconds)}. That restarts commands, hooks and units"
        )

    def chosen_step(self) -> str:
        if self.udp_works:
            return self.step
        return (
            "no member answered by UDP: open the Raft port for UDP on all nodes, so that the lease "
            "survives a brief network interruption"
        )


# Other clusters, and members that differ.


class SplitBrain(StatusWarning, tag="split_brain"):
    headline = "split brain, so the services may run twice"
    step = "stop their daemons now, and keep them off until their data directories are emptied"
    scope = "cluster"
    lasts_seconds = 0.0
    says = (
        "split brain: the nodes that nefia cluster recover left out have a leader (according to "
        "{peers}), so the services may run twice"
    )
    peers: Public[tuple[str, ...]]
    """The nodes that report the other leader."""


class ReplacedClusterRuns(StatusWarning, tag="replaced_cluster_runs"):
    headline = "the replaced cluster still runs, so services may run twice"
    step = "stop the daemon on {peers} now, and keep it off until its data directory is emptied"
    scope = "cluster"
    lasts_seconds = 0.0
    says = (
        "a running peer ({peers}) belongs to the cluster that nefia restore has replaced, so the "
        "services may run twice"
    )
    peers: Public[tuple[str, ...]]


class PeerNotAsked(StatusWarning, tag="peer_not_asked"):
    step = (
        "start {peer}, or repair the connection to it. If it no longer exists, take it out of "
        "`peers` in nefia.yaml"
    )
    subject_fields = ("peer",)
    says = "cannot ask {peer} whether it has a cluster of its own: {error}"
    peer: Public[str]
    error: str


class UnprovenCluster(StatusWarning, tag="unproven_cluster"):
    step = (
        "run `nefia cluster status` on {peer}. If it belongs elsewhere, take it out of `peers` in "
        "nefia.yaml; otherwise give it a certificate of this cluster's CA"
    )
    subject_fields = ("peer",)
    says = "{peer} says that it has a cluster of its own, and cannot prove it: {error}"
    peer: Public[str]
    error: str


_DECIDE = (
    "decide which cluster to keep. If it is this one, stop the daemons of the other, and move "
    "their data away. If it is the other, stop each daemon of this one"
)


class DuplicateCluster(StatusWarning, tag="duplicate_cluster"):
    """This cluster runs no services, and yields to `other`, which is null if it has another CA."""

    headline = "the services do not run, because there is a second cluster"
    step = f"{_DECIDE}, move its data away, and add its node to the other"
    scope = "cluster"
    explains = ("service_down", "no_leader")
    own: Public[str]
    """The id of this cluster."""
    other: Public[str | None]
    how_to_join: Public[str]
    """The steps in words, or empty if no node of the other cluster answers."""

    def fact(self) -> str:
        return (
            f"a peer belongs to another cluster, {self.other or 'with another CA'}, and this "
            f"cluster, {self.own}, yields to it: its services do not run"
        )

    def chosen_step(self) -> str:
        reset = "empty its data directory and start it again"
        if self.other is None:
            reset = "move its data, nefia.yaml and certificates away"
        join = "{how_to_join}" if self.how_to_join else "none of its nodes answers now"
        return f"{_DECIDE}, {reset}; {join}"


class StateDiverged(StatusWarning, tag="state_differs"):
    step = (
        "take a backup on each of those nodes, and report the bug. A node that differs from the "
        "majority repairs itself. If there are only two members, replace the one whose state is "
        "wrong"
    )
    scope = "cluster"
    says = "the state of this node differs from that of {nodes}"
    nodes: Public[tuple[str, ...]]
    """The voters whose digests differ from this node's."""


# Memory.


class StateNearlyFull(StatusWarning, tag="state_nearly_full"):
    """The state has reached this part of its limit, or of a fixed bound if that is null."""

    headline = "the state is nearly full"
    step = (
        "raise `state_limit`, if all members have the memory. Or if nobody needs what takes the "
        "room, delete it"
    )
    scope = "cluster"
    event = "state_full"
    lasts_seconds = 0.0
    ratio: float
    """1 at the limit."""
    limit_bytes: int | None
    parts: Public[str]
    """What takes the room, in words, with the largest part first."""
    queue: Public[str] = ""
    """The largest queue. Empty unless the tasks are the largest part."""
    task_state: Public[str] = ""
    """The state of most tasks in that queue."""
    is_half: bool = False
    """True if `ratio` is that of the finished tasks and keys that cannot be evicted, to their half
    of the limit. Only pushes are refused when that is full."""

    def fact(self) -> str:
        if self.is_half:
            return (
                f"finished tasks and keys that must stay take {self.ratio:.0%} of their half of "
                f"the state, and pushes are refused at 100%; most are {self.task_state} tasks of "
                f"the queue {shlex.quote(self.queue)}"
            )
        bound = "a fixed bound"
        if self.limit_bytes:
            bound = f"its state_limit of {format_size(self.limit_bytes)}"
        full = f"the state is at {self.ratio:.0%} of {bound} ({self.parts})"
        said = f"{full}, and new work is refused at 100%"
        if self.queue:
            queue = shlex.quote(self.queue)
            said += f"; the largest queue is {queue}, and most of its tasks are {self.task_state}"
        return said

    def chosen_step(self) -> str:
        if not self.limit_bytes:
            return self._how_to_make_room()
        return f"raise `state_limit`, if all members have the memory. Or {self._how_to_make_room()}"

    def _how_to_make_room(self) -> str:
        if self.is_half:
            return self._how_to_remove_tasks()
        if self.parts.startswith("sessions"):
            return "if sessions are no longer in use, close them with `nefia session close`"
        if self.parts.startswith("request ids"):
            return (
                "push and claim in batches, and run `nefia kv put` less often, since each request "
                "id is kept for an hour"
            )
        if self.parts.startswith("kv"):
            return "if keys are no longer in use, remove them with `nefia kv delete`"
        if self.parts.startswith("tunnel peers"):
            return "if peers are no longer in use, remove them with `nefia tunnel remove`"
        return self._how_to_remove_tasks()

    def _how_to_remove_tasks(self) -> str:
        if not self.queue:
            return "if nobody needs the finished tasks, run `nefia queue remove --state done`"
        if self.task_state == "leased":
            return "let the queue's workers finish its tasks"
        delete = "`nefia queue remove --queue {queue:sh} --state {task_state}`"
        if self.task_state == "pending":
            return f"find out why no worker takes the tasks. If they need not run, use {delete}"
        return f"if nobody needs those tasks, delete them with {delete}"


class TooLittleMemory(StatusWarning, tag="too_little_memory"):
    headline = "{node} has too little memory"
    step = "give it more memory or lower `state_limit` on all nodes"
    scope = "cluster"
    event = "memory_low"
    lasts_seconds = 0.0
    says = "{node} is too small: {cause}"
    node: Public[str]
    cause: AnyCause


class StateLimitDiffers(StatusWarning, tag="state_limit_differs"):
    """The `state_limit` in this node's nefia.yaml is not the one in force."""

    headline = "its state_limit is not in force"
    step = "write the same value on all nodes and reload them. During an upgrade, finish that first"
    lasts_seconds = 300.0
    configured_bytes: int
    in_force_bytes: int | None
    """Null if the cluster has no limit."""
    awaits_upgrade: bool = False
    """Always false."""

    def fact(self) -> str:
        own = f"state_limit is {format_size(self.configured_bytes)} in this node's nefia.yaml"
        in_force = format_size(self.in_force_bytes) if self.in_force_bytes else "none"
        return f"{own}, but {in_force} is in force"


class NoStateLimit(StatusWarning, tag="no_state_limit"):
    """An upgraded cluster has no `state_limit`, and is outgrowing this node's memory."""

    headline = "the state has no limit, and may exhaust the memory"
    step = "set `state_limit` in nefia.yaml on all nodes, and reload them"
    used_bytes: int
    memory_bytes: int
    """The memory that this node may use."""

    def fact(self) -> str:
        return (
            f"the state counts {format_size(self.used_bytes)} and has no limit, and this node has "
            f"{format_size(self.memory_bytes)} of memory"
        )


# Whether a failover would work.


def _each(causes: dict[str, AnyCause]) -> str:
    return "; ".join(f"{node}: {cause}" for node, cause in causes.items())


class NoStandbyReady(StatusWarning, tag="no_standby_ready"):
    """No other node is ready to take over, for these causes."""

    headline = "no other node is ready to take over"
    step = (
        "start, repair or resume another server, and until then do not stop the leader. `nefia "
        "cluster members -o wide` shows the state of each. If you do not see a server's cause, run "
        "`nefia why` there. If a service has failed on a server and is repaired, `nefia cluster "
        "transfer-leader --to NODE` clears that server's record"
    )
    scope = "cluster"
    follows_from = (
        "member_unreachable",
        "node_unfit",
        "disks_stalled",
        "log_in_repair",
        "member_not_storing",
    )
    causes: dict[str, AnyCause]
    """The cause for each other voter, by its id."""

    def fact(self) -> str:
        return f"no other node is ready to take over ({_each(self.causes)})"


class NoStandby(Notice, tag="no_standby"):
    """All other voters are witnesses or drained."""

    follows_from = ("drain_forgotten",)
    headline = "no other node is meant to take over"
    step = (
        "if a server is drained and its maintenance is over, run `nefia cluster resume NODE`. "
        "Otherwise add a second server"
    )
    scope = "cluster"
    causes: dict[str, AnyCause]
    """The cause for each other voter, by its id."""

    def fact(self) -> str:
        return f"no other node is meant to take over ({_each(self.causes)})"


class DrainForgotten(Notice, tag="drain_forgotten"):
    """Drains have left no standby for a day. The services stop if the leader fails."""

    step = "once their maintenance is over, run `nefia cluster resume NODE` for these nodes"
    alerts = True
    scope = "cluster"
    lasts_seconds = 0.0
    nodes: Public[tuple[str, ...]]
    """The drained servers."""

    def fact(self) -> str:
        return f"no node has been able to take over for a day; drained: {', '.join(self.nodes)}"


class TooFewVoters(Notice, tag="too_few_voters"):
    """A failover needs three voters."""

    headline = "there is no failover without three voters"
    step = "add members with `nefia cluster invite` until there are three"
    scope = "cluster"
    voters: int

    def fact(self) -> str:
        size = "two voters" if self.voters == 2 else "one voter"
        return (
            f"with {size} there is no failover, which needs three voters; one of them may be a "
            "witness"
        )


class StandbyNotReady(Notice, tag="standby_not_ready"):
    headline = "{node} is not ready to take over"
    says = "{node} is not ready to take over: {cause}"
    step = "if that lasts, run `nefia why` on {node}"
    follows_from = (*NoStandbyReady.follows_from, NoStandbyReady.code(), "cpu_starved")
    scope = "cluster"
    node: Public[str]
    cause: AnyCause

    def may_be_due_to(self, member: str) -> bool:
        return member == self.node or isinstance(self.cause, TooFewVotes)

    def chosen_step(self) -> str:
        if isinstance(self.cause, IsDrained):
            return "once its maintenance is over, run `nefia cluster resume {node}`"
        return self.step


class NodeSuspect(Notice, tag="node_suspect"):
    """The node has failed recently, so others are preferred for this much longer."""

    follows_from = ("member_unreachable", "node_unfit")
    headline = "{node} has failed recently"
    is_routine = True
    scope = "cluster"
    node: Public[str]
    seconds: int

    def fact(self) -> str:
        return (
            f"{self.node} has failed recently, so other nodes are preferred; that ends by itself "
            f"in about {format_duration(self.seconds)}"
        )


class TakeoverDelayed(Notice, tag="takeover_delayed"):
    """The node would do better than the leader, but has failed repeatedly and has to wait."""

    headline = "{node} has to wait before it takes over"
    scope = "cluster"
    node: Public[str]
    seconds: int

    def fact(self) -> str:
        return (
            f"{self.node} fails fewer checks, but has failed repeatedly: it takes over in about "
            f"{format_duration(self.seconds)} if it then still fails fewer checks"
        )


class WeightedCheckFails(Notice, tag="weighted_check_fails"):
    headline = "a check of {services} fails on {node}"
    says = PriorityLowered.says
    step = "unless that is intended, repair what the service's `can_run` checks on that node"
    scope = "cluster"
    node: Public[str]
    services: Public[str]
    """The services whose `can_run` fails, in words."""
    priority: int
    """The lowered priority."""


class NoVirtualIpInterface(StatusWarning, tag="no_virtual_ip_interface"):
    headline = "{service} cannot run on {node}"
    step = (
        "bring up that node's interface in the virtual IP's network, or correct the service's "
        "`interface`"
    )
    follows_from = ("node_unfit",)
    explains = ("node_unfit",)
    scope = "cluster"
    says = "{service} cannot run on {node}: {problem}"
    service: Public[str]
    node: Public[str]
    problem: Public[str]


class _OtherNetwork(Worded):
    service: Public[str]
    address: Public[str]
    """The virtual IP."""
    node: Public[str]
    networks: Public[tuple[str, ...]]
    """The networks of the service's interface on `node`."""
    other_node: Public[str]
    other_networks: Public[tuple[str, ...]]


_DIFFERS = (
    "the interface for {service} ({address}) is in {networks} on {node}, but in {other_networks} "
    "on {other_node}, so "
)


class VirtualIpOnOtherLink(_OtherNetwork, MachineFault, tag="virtual_ip_on_other_link"):
    headline = "clients cannot follow {service} between {node} and {other_node}"
    step = (
        "correct its `interface`, or give the nodes addresses in one network there. Put a routed "
        "address on `interface: lo`"
    )
    scope = "cluster"
    says = _DIFFERS + "clients cannot follow the virtual IP from one to the other"


class VirtualIpNeedsRoute(_OtherNetwork, Notice, tag="virtual_ip_needs_route"):
    headline = "the virtual IP of {service} must be routed to the leader"
    says = _DIFFERS + "the virtual IP works only if it is routed to the leader"
    step = (
        "check that something routes the virtual IP to the leader, as docs/guides/cloud-and-bgp.md "
        "shows"
    )
    scope = "cluster"


class SourceFailed(StatusWarning, tag="conditions_unknown"):
    """A part of the daemon has failed to say what is wrong, so other warnings may be missing."""

    headline = "warnings may be missing"
    says = "warnings may be missing, because {source} has raised {kind}"
    step = "see that node's log, and report the bug"
    source: Public[str]
    """The function."""
    kind: Public[str]
    """The type of the exception."""


class PendingWarning(Notice, tag="pending_warning"):
    """This becomes a warning if it lasts. A restart or a switchover looks the same at first."""

    step = "wait a few seconds, since a restart or a switchover looks the same at first"
    warning: Coded
    """The warning that it would become."""

    def fact(self) -> str:
        return f"{fact_of(self.warning)}; this becomes a warning if it lasts"

"""Conducts a drill: check health, start writing, remove the leader, gather evidence, clean up."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum

from attrs import frozen

from nefia.api.cluster import GetMembers, GetStatus, TransferLeader
from nefia.api.history import Failover
from nefia.api.members import Members
from nefia.api.remarks.data import DataPinned
from nefia.api.services import ServiceStatus, stop_seconds
from nefia.api.status import Status
from nefia.base.container import is_container, signal_command
from nefia.base.errors import DrillRefused, NefiaError, OutcomeUnknown, Permission
from nefia.cli.drill.observers import Observer, Pusher, leader_of, read_node_state
from nefia.cli.drill.verdict import Acknowledged, Evidence, NodeState, TermLeader
from nefia.cli.node_client import STATUS_SECONDS, NodeClient, find_clients, poll_until

QUEUE_PREFIX = "nefia-drill-"
ID_BYTES = 4
BASELINE_SECONDS = 1.0
"""How long the drill writes undisturbed, before the failover and again after it."""
POLL_SECONDS = 0.02
HISTORY_POLL_SECONDS = 0.2
TRANSFER_SECONDS = 60.0
SETTLE_SECONDS = 20.0
"""How long to wait for the old leader to return, and for all nodes to catch up."""
ELIGIBLE = ("fit", "suspect")
REASON = "nefia drill"


class DrillKind(StrEnum):
    TRANSFER = "transfer"
    KILL = "kill"
    FREEZE = "freeze"


@frozen
class Drill:
    """The plan for one drill."""

    kind: DrillKind
    own: NodeClient
    """The node on which the command runs."""
    clients: tuple[NodeClient, ...]
    """All nodes whose daemons are accessible on this machine."""
    watchers: tuple[NodeClient, ...]
    """The nodes through which the drill writes and observes during the failover."""
    before: TermLeader
    address: str
    """The leader's address."""
    local: NodeClient | None
    """The leader, if its daemon is to be signalled on this machine."""
    services: tuple[str, ...]
    has_devices: bool = False
    """Whether a tunnel has peers."""
    stop_seconds: float = 0.0
    """How long the services' stops can hold up a switchover."""

    @property
    def by_hand(self) -> bool:
        return self.kind is not DrillKind.TRANSFER and self.local is None


def prepare(kind: DrillKind, path: str, pid: int | None) -> Drill:
    """Plan a drill through the admin socket at `path`. Raises DrillRefused and other
    NefiaErrors.
    """
    own = NodeClient("", path, pid)
    status = own.call(GetStatus(), STATUS_SECONDS)
    own.node_id = status.node_id
    view = own.call(GetMembers(), STATUS_SECONDS)
    _check_health(kind, status, view)
    assert status.leader_id is not None
    before = TermLeader(status.leader_id, status.term)
    clients = find_clients(own, status.cluster_id, view.members)
    others = tuple(client for client in clients if client.node_id != before.node_id)
    local = None
    if kind is not DrillKind.TRANSFER:
        local = next(
            (client for client in clients if client.node_id == before.node_id and client.pid), None
        )
        _check_signals(local, others)
    return Drill(
        kind=kind,
        own=own,
        clients=tuple(clients),
        watchers=others or tuple(clients),
        before=before,
        address=status.leader_addr or "",
        local=local,
        services=tuple(service.name for service in _wanted(view)),
        stop_seconds=stop_seconds(view.services),
        has_devices=any(each.detail and each.detail.peer_count for each in _wanted(view)),
    )


def _check_health(kind: DrillKind, status: Status, view: Members) -> None:
    """Raise DrillRefused unless the cluster is healthy enough to survive the drill."""
    if status.leader_id is None or view.note:
        raise DrillRefused(
            f"{status.node_id} knows no leader that answers",
            hint="see nefia why; a drill needs a healthy cluster",
        )
    voters = [member for member in view.members if member.voter]
    if silent := [member.id for member in voters if not member.reachable]:
        raise DrillRefused(
            f"{', '.join(silent)} does not answer: a drill now could stop the cluster",
            hint="start a drill when nefia cluster members shows every voter reachable",
        )
    least = 2 if kind is DrillKind.TRANSFER else 3
    if len(voters) < least:
        raise DrillRefused(
            f"the cluster has {len(voters)} voters, but a {kind} drill needs at least {least}",
            hint="add nodes with nefia cluster add-peer",
        )
    if pinned := next(filter(None, (each.read(DataPinned) for each in status.remarks)), None):
        raise DrillRefused(f"{pinned}", hint="a drill needs a standby; see docs/guides/data.md")
    if edits := next((it.config_drift for it in voters if it.id == status.leader_id), None):
        raise DrillRefused(
            f"the next leader would lack the edits that {status.leader_id} has in {edits}",
            hint="see nefia why; a drill needs a healthy cluster",
        )
    successors = [it for it in voters if it.id != status.leader_id and it.fitness in ELIGIBLE]
    if successors and all(each.config_drift for each in successors):
        raise DrillRefused(
            f"{successors[0].id} would take over, and differs from the leader in "
            f"{successors[0].config_drift}",
            hint="see nefia why; a drill needs a healthy cluster",
        )
    down = [service.name for service in _wanted(view) if service.state != "running"]
    if down:
        raise DrillRefused(
            f"not running on the leader: {', '.join(down)}",
            hint="see nefia service list; a drill needs a healthy cluster",
        )


def _check_signals(local: NodeClient | None, others: tuple[NodeClient, ...]) -> None:
    if local is None:
        return
    if not others:
        raise DrillRefused(
            f"{local.node_id} is the leader and the only member on this machine, so the drill "
            "could not observe the failover",
            hint="run the drill on a follower, which will tell you what to do here",
        )
    try:
        os.kill(local.pid or 0, 0)
    except OSError as error:
        raise Permission(
            f"the daemon of {local.node_id} (pid {local.pid}) may not be signalled: "
            f"{error.strerror}",
            hint="run the drill as the daemon's user, or as root",
        ) from None


def _wanted(view: Members) -> list[ServiceStatus]:
    """Return the leader's services, without those that an operator has stopped."""
    return [service for service in view.services if service.wanted]


class DrillRunner:
    """Runs one drill. `say` receives instructions for the operator."""

    def __init__(self, drill: Drill, patience_seconds: float, say: Callable[[str], None]) -> None:
        self._drill = drill
        self._patience_seconds = patience_seconds
        self._say = say
        self._queue = QUEUE_PREFIX + os.urandom(ID_BYTES).hex()
        self._pusher = Pusher(drill.watchers, self._queue)
        self._observer = Observer(drill.clients)
        self._after: TermLeader | None = None
        self._ran_at: float | None = None
        self._acted_at: float | None = None

    def run(self) -> tuple[Evidence, int]:
        """Return the evidence and the number of tasks that were left behind. Raises NefiaError.

        However the drill ends, a frozen leader is resumed and the tasks are removed.
        """
        try:
            with self._pushing():
                self._baseline()
                with self._leader_away():
                    self._await_successor()
                    self._await_services()
                self._baseline()
            missing, leader_index = self._settle()
            self._await_record()
            evidence = self._gather(missing, leader_index)
        except BaseException:
            self._clean_up()
            raise
        return evidence, self._clean_up()

    @contextmanager
    def _pushing(self) -> Iterator[None]:
        self._pusher.start()
        try:
            yield
        finally:
            self._pusher.stop()

    def _baseline(self) -> None:
        """Let the writes run undisturbed. Raise their error if they fail before the failover."""
        begun = time.monotonic()
        self._until(lambda: time.monotonic() - begun >= BASELINE_SECONDS, 2 * BASELINE_SECONDS)
        if not self._acknowledged_since(begun) and self._after is None and self._pusher.error:
            raise self._pusher.error

    @contextmanager
    def _leader_away(self) -> Iterator[None]:
        drill = self._drill
        if drill.by_hand:
            self._say(_instructions(drill))
            yield
            if drill.kind is DrillKind.FREEZE:
                self._say(f"Now resume it:\n  {signal_command('CONT')}")
            return
        self._acted_at = time.monotonic()
        if drill.kind is DrillKind.TRANSFER:
            # The switchover may have happened despite a timeout. The next steps will show.
            with suppress(OutcomeUnknown):
                seconds = TRANSFER_SECONDS + drill.stop_seconds
                moved = drill.own.call(TransferLeader(reason=REASON), seconds, forward=True)
                # The old leader has served for as long as it waited for its jobs.
                self._acted_at += moved.phases.get("jobs_ms", 0) / 1000
            yield
            return
        assert drill.local is not None
        assert drill.local.pid
        number = signal.SIGKILL if drill.kind is DrillKind.KILL else signal.SIGSTOP
        os.kill(drill.local.pid, number)
        try:
            yield
        finally:
            if drill.kind is DrillKind.FREEZE:
                with suppress(ProcessLookupError):  # A watchdog may have killed it meanwhile.
                    os.kill(drill.local.pid, signal.SIGCONT)

    def _await_successor(self) -> None:
        """Wait for a leader in a newer term, and then for an acknowledged write."""
        if not self._until(self._successor_seen, self._patience_seconds):
            return
        seen_at = time.monotonic()
        if not self._until(lambda: self._acknowledged_since(seen_at), self._patience_seconds):
            self._after = None

    def _successor_seen(self) -> bool:
        # After a switchover the old leader still answers, and it may be the only local node.
        away = None if self._drill.kind is DrillKind.TRANSFER else self._drill.before.node_id
        found = leader_of(self._observer.poll(away))
        if found is None or found.term <= self._drill.before.term:
            return False
        self._after = found
        return True

    def _acknowledged_since(self, begun: float) -> bool:
        acknowledged = self._pusher.acknowledged
        return bool(acknowledged) and acknowledged[-1].at > begun

    def _await_services(self) -> None:
        if self._drill.services and self._after is not None:
            self._until(self._services_run, self._patience_seconds)

    def _services_run(self) -> bool:
        """Return whether the new leader runs all services, and record when the last one started."""
        for client in self._drill.watchers:
            try:
                view = client.call(GetMembers(), STATUS_SECONDS)
            except NefiaError:
                continue
            services = _wanted(view)
            names = {service.name for service in services if service.state == "running"}
            if view.note is None and names >= set(self._drill.services):
                newest_ms = min(service.since_ms for service in services)
                self._ran_at = time.monotonic() - newest_ms / 1000
                return True
        return False

    def _await_record(self) -> None:
        """A new hub records the failover only once its devices have had time to answer."""

        def is_recorded() -> bool:
            for client in self._drill.watchers:
                with suppress(NefiaError):
                    self._observer.remember_history(client)
            return self._record() is not None

        if self._drill.has_devices and self._ran_at is not None:
            seconds = min(SETTLE_SECONDS, self._patience_seconds)
            poll_until(is_recorded, seconds, HISTORY_POLL_SECONDS)

    def _record(self) -> Failover | None:
        return self._observer.failovers.get(self._after.term) if self._after else None

    def _settle(self) -> tuple[tuple[str, ...], int]:
        """Wait for all nodes to catch up. Return the unreachable voters and the leader's last
        index.

        The wait ends after `SETTLE_SECONDS`, or after the drill's patience if that is shorter.
        """
        found: tuple[tuple[str, ...], int] = ((), 0)

        def settled() -> bool:
            nonlocal found
            statuses = self._observer.poll()
            for client in self._drill.clients:
                try:
                    view = client.call(GetMembers(), STATUS_SECONDS)
                except NefiaError:
                    continue
                found = _absent(view), _last_index(view)
                absent, index = found
                applied = [status.applied_index for status in statuses.values()]
                expected = {client.node_id for client in self._drill.clients} - set(absent)
                return not absent and statuses.keys() >= expected and min(applied) >= index
            return False

        self._until(settled, min(SETTLE_SECONDS, self._patience_seconds))
        return found

    def _gather(self, missing: tuple[str, ...], leader_index: int) -> Evidence:
        nodes: dict[str, NodeState] = {}
        for client in self._drill.clients:
            try:
                self._observer.remember_history(client)
                nodes[client.node_id] = read_node_state(client, self._queue)
            except NefiaError:
                continue
        self._observer.poll()
        drill = self._drill
        record = self._record()
        return Evidence(
            kind=drill.kind,
            before=drill.before,
            after=self._after,
            acted_at=self._acted_at,
            acknowledged=tuple[Acknowledged, ...](self._pusher.acknowledged),
            claims=frozenset(self._observer.claims),
            digests=self._observer.digests,
            nodes=nodes,
            services=drill.services,
            services_ran_at=self._ran_at,
            leader_index=leader_index,
            missing=missing,
            causes=self._observer.causes,
            devices=record.devices if record else None,
        )

    def _clean_up(self) -> int:
        for client in self._drill.clients:
            client.close()
        return self._pusher.clean_up()

    def _until(self, condition: Callable[[], bool], seconds: float) -> bool:
        return poll_until(condition, seconds, POLL_SECONDS)

    @property
    def queue(self) -> str:
        return self._queue


def _absent(view: Members) -> tuple[str, ...]:
    return tuple(each.id for each in view.members if each.voter and not each.reachable)


def _last_index(view: Members) -> int:
    """Return the last index of the node that reported `view`, which is the leader."""
    source = next(each for each in view.members if each.id == view.source)
    return source.match_index or 0


def _instructions(drill: Drill) -> str:
    what = "Kill" if drill.kind is DrillKind.KILL else "Freeze"
    number = "KILL" if drill.kind is DrillKind.KILL else "STOP"
    otherwise = f"\nor, without systemd: kill -{number} and the pid of `nefia daemon`."
    return (
        f"{what} the daemon of {drill.before.node_id} now, on its machine ({drill.address}):\n"
        f"  {signal_command(number)}{'' if is_container() else otherwise}"
    )

"""Clusters of real daemons, driven as an operator does: by the command line and the socket."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

import nefia
from tests.lab.daemon import Daemon, certified
from tests.lab.node import CALL_SECONDS
from tests.lab.observer import Observer
from tests.opened import Opened
from tests.processes import free_ports
from tests.waiting import LIMIT_SECONDS, until


class Cluster(Opened):
    """The nodes of one cluster, and their observer. Closing it kills the daemons."""

    def __init__(self, daemons: list[Daemon]) -> None:
        self.daemons = daemons
        self.observer = Observer(lambda: self.daemons)

    def open(self, stack: ExitStack) -> None:
        stack.callback(self._end)
        stack.enter_context(self.observer)

    def _end(self) -> None:
        for daemon in self.running:
            if not daemon.is_supervised:
                daemon.kill()

    def form(self) -> Self:
        """Form the cluster as documented: init on the first, daemon on each, add-peer for the
        others."""
        first, *others = self.daemons
        initialized = first.cli("cluster", "init")
        assert initialized.returncode == 0, initialized.stderr
        for daemon in self.daemons:
            daemon.start()
        for daemon in self.daemons:
            daemon.wait_ready()
        until(self.leader, "a leader")
        for daemon in others:
            words = ("cluster", "add-peer", "--id", daemon.node_id, "--addr", daemon.address)
            added = first.cli(*words)
            # If its guard was slow to start, it has resigned.
            if "not_leader" in added.stderr or "no_leader" in added.stderr:
                added = self.wait_leader().cli(*words)
            assert added.returncode == 0, added.stderr
        self.wait_healthy()
        return self

    def leader(self) -> Daemon | None:
        """Return the leader of the newest term that any node knows, or None."""
        newest = max(
            ((status["term"], d) for d in self.running for status in [d.ask("status")] if status),
            key=lambda found: found[0],
            default=(0, None),
        )[0]
        for daemon in self.running:
            status = daemon.ask("status")
            if status and status["is_leader"] and status["term"] >= newest:
                return daemon
        return None

    @property
    def running(self) -> list[Daemon]:
        return [daemon for daemon in self.daemons if daemon.is_running]

    def wait_leader(self) -> Daemon:
        found: Daemon = until(self.leader, "a leader")
        return found

    def lead_with(self, daemon: Daemon) -> None:
        """Transfer leadership until `daemon` leads, since a busy machine may have elected
        another.
        """

        def leads() -> bool:
            leader = self.leader()
            if leader is not None and leader is not daemon:
                leader.ask("transfer_leader", timeout=CALL_SECONDS, to=daemon.node_id)
            return leader is daemon

        until(leads, f"{daemon.node_id} leads")

    def wait_healthy(self) -> Daemon:
        """Wait until a leader sees every voter answer and has applied all entries of earlier
        terms.
        """

        def healthy() -> Daemon | None:
            # A node that was just restarted still counts as answering for a heartbeat timeout.
            if not all(daemon.ask("status") for daemon in self.running):
                return None
            leader = self.leader()
            # Heartbeats wait for no disk. A linearizable read waits for the term's first entry.
            status = leader.ask("status") if leader and leader.ask("queue_stats") else None
            return leader if status and status["healthy"] else None

        found: Daemon = until(healthy, "a leader with all voters answering")
        return found

    def wait_equal(self) -> str:
        """Wait until all running nodes have the same applied index and digest, and return the
        digest."""

        def equal() -> str | None:
            statuses = [daemon.ask("status") for daemon in self.running]
            found = {(s["applied_index"], s["digest"]) for s in statuses if s}
            complete = all(statuses) and len(found) == 1
            return next(iter(found))[1] if complete else None

        digest: str = until(equal, "equal digests on all nodes")
        return digest


def new_cluster(
    directory: Path,
    count: int = 3,
    *,
    raft: dict[str, Any] | None = None,
    tls: bool = False,
    of: type[Daemon] = Daemon,
) -> Cluster:
    """Return a configured cluster, not yet started. Every other node lists the first as a peer."""
    ports = free_ports(count)
    first = {"node-1": f"127.0.0.1:{ports[0]}"}
    return Cluster(
        [
            of(
                directory,
                f"node-{number}",
                f"127.0.0.1:{port}",
                raft=raft,
                peers=first if number > 1 else None,
                tls=certified(directory, f"node-{number}") if tls else None,
            )
            for number, port in enumerate(ports, 1)
        ]
    )


def store_of(node: Daemon) -> Any:
    """Return the key-value store as a program on this node uses it."""
    return nefia.Client(node.socket, timeout=LIMIT_SECONDS).kv


def all_tasks(daemon: Daemon, **which: Any) -> list[dict[str, Any]]:
    """Return every task that this node has applied. `which` are filters of `queue_list`."""
    tasks: list[dict[str, Any]] = []
    position: dict[str, Any] = {}
    while True:
        page = daemon.call("queue_list", consistency="local", limit=1000, **which, **position)
        tasks += page["tasks"]
        if page["cursor"] is None:
            return tasks
        position = {"cursor": page["cursor"]}

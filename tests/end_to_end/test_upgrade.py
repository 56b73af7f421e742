"""A running cluster is upgraded node by node to a build with a newer feature level."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia.base.errors import EXIT_CODES, NewerFormat
from nefia.cli.drill.observers import Pusher
from nefia.cli.node_client import NodeClient
from nefia.state.codec import FEATURES
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.node import CALL_SECONDS
from tests.lab.patched import Patch, patched_tree
from tests.waiting import until

pytestmark = pytest.mark.realtime

QUEUE = "upgrade"
MIN_CHANGES = 50
"""The fewest changes during the upgrade. There are some 50 a second, for two or three seconds."""
NEWER = FEATURES + 1
GREETED = "greeted"
"""The kind of event that the newer build's command leaves in the history."""

GATE = "while raft.log.configuration_at(raft.commit_index)[1].features < GREETING:"
NEWER_BUILD = (
    Patch("nefia/state/codec.py", "FEATURES = NEWEST_LEVEL\n", f"FEATURES = GREETING = {NEWER}\n"),
    Patch(
        "nefia/state/commands/cluster.py",
        "class AdvanceTime(",
        """class Greet(Command, frozen=True, tag=99):
    action = "greet"

    node_id: str
    term: int

    def check(self) -> None:
        pass


class AdvanceTime(""",
    ),
    Patch(
        "nefia/state/machine.py",
        "            commands.Remember: self.service_lease.remember,",
        f"""            commands.Remember: self.service_lease.remember,
            commands.Greet: lambda greeting, now: self._history.record(
                self.applied_index,
                now,
                commands.RecordEvent("{GREETED}", greeting.node_id, greeting.term, "", "", now),
            ),""",
    ),
    Patch(
        "nefia/node/history.py",
        "events.Elected(cause))\n",
        f"""events.Elected(cause))
        from nefia.state.commands import Greet
        from nefia.state.codec import GREETING
        {GATE}
            await self.replica.changed.wait()
        await self.replica.change(Greet(raft.node_id, raft.term))
""",
    ),
)
"""A command that this build cannot read, which each leader proposes once all voters can."""
UNGATED = Patch("nefia/node/history.py", GATE, "while False:")


def run_from(tree: Path, daemon: Daemon) -> None:
    """Stop the daemon as an operator does, and start the build in `tree` on its data."""
    assert daemon.stop() == 0
    daemon.prefix = ("env", "-C", str(tree))
    daemon.start()
    daemon.wait_ready()


def level(cluster: Cluster) -> int:
    in_force: int = cluster.wait_healthy().status()["feature_level"]
    return in_force


def await_met(cluster: Cluster, daemon: Daemon, known: int) -> None:
    """Wait until the leader has recorded the feature level of `daemon`."""

    def met() -> bool:
        shown = cluster.wait_leader().call("members")["members"]
        return any((m["id"], m["feature_level"]) == (daemon.node_id, known) for m in shown)

    until(met, f"{daemon.node_id} is known to know level {known}")


def greeted_by(daemon: Daemon) -> list[str]:
    events = daemon.call("history", consistency="local")["events"]
    return [event["node_id"] for event in events if event["kind"] == GREETED]


@contextmanager
def changes_go_on(cluster: Cluster) -> Iterator[Pusher]:
    """Make changes meanwhile. In the end, all nodes must have each acknowledged change once."""
    pusher = Pusher([NodeClient(d.node_id, str(d.socket), None) for d in cluster.daemons], QUEUE)
    pusher.start()
    try:
        yield pusher
        until(lambda: len(pusher.acknowledged) >= MIN_CHANGES, "enough changes")
    finally:
        pusher.stop()
    cluster.wait_equal()
    acknowledged = {each.number for each in pusher.acknowledged}
    for daemon in cluster.daemons:
        held = Counter(task["payload"] for task in all_tasks(daemon))
        assert acknowledged <= held.keys()
        assert set(held.values()) == {1}
    assert not pusher.clean_up()


def ends_as_too_old(daemon: Daemon) -> None:
    assert daemon.process is not None
    assert daemon.process.wait(20) == EXIT_CODES[NewerFormat.code]
    told = daemon.log_text
    assert f"has the feature level {NEWER} and this version of nefia knows {FEATURES}" in told
    assert "Install the version of nefia that the other nodes run" in told
    assert "Traceback" not in told


def test_upgrade_while_changes_go_on(cluster: Cluster) -> None:
    old = Path.cwd()
    with patched_tree(*NEWER_BUILD) as new:
        with changes_go_on(cluster):
            leader = cluster.wait_leader()
            followers = [daemon for daemon in cluster.daemons if daemon is not leader]
            run_from(new, followers[0])
            await_met(cluster, followers[0], NEWER)
            run_from(old, followers[0])
            await_met(cluster, followers[0], FEATURES)
            for follower in followers:
                run_from(new, follower)
                await_met(cluster, follower, NEWER)
            assert level(cluster) == FEATURES
            # Transfer to an upgraded node, and retry if the leader is busy with a change of its
            # own.
            until(lambda: leader.ask("transfer_leader", timeout=CALL_SECONDS), "another leads")
            cluster.wait_equal()
            assert level(cluster) == FEATURES
            assert not any(map(greeted_by, cluster.daemons))
            run_from(new, leader)
            until(lambda: level(cluster) == NEWER, "the level rises")
            until(lambda: all(map(greeted_by, cluster.daemons)), "the new command is applied")
        # A downgrade is no longer possible.
        assert leader.stop() == 0
        leader.prefix = ("env", "-C", str(old))
        leader.start()
        ends_as_too_old(leader)
        leader.prefix = ("env", "-C", str(new))
        leader.start()
        leader.wait_ready()
        cluster.wait_healthy()
        cluster.wait_equal()


def test_without_the_level_an_older_node_cannot_go_on(workdir: Path) -> None:
    """The previous test would fail this way if a leader did not wait for the feature level."""
    with (
        patched_tree(*NEWER_BUILD, UNGATED) as new,
        new_cluster(workdir, 2, raft=PATIENT) as cluster,
    ):
        leader, follower = cluster.form().daemons
        run_from(new, follower)

        def refuses() -> bool:
            leader.ask("transfer_leader")  # This has no effect if the upgraded node already leads.
            return "holds no command that this version knows" in leader.log_text

        until(refuses, "the older node refuses what it does not know")
        until(lambda: "run the newest version of nefia" in leader.log_text, "the log has it")
        assert leader.status()["garbage"]["connections"]
        run_from(new, leader)
        until(lambda: all(map(greeted_by, cluster.daemons)), "the new command is applied")
        cluster.wait_healthy()
        cluster.wait_equal()

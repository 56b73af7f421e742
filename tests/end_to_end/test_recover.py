"""`cluster recover` after a lost majority, on real processes: its refusals, results and files."""

import shutil
from functools import partial
from pathlib import Path

import pytest
import trio

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.raft.timing import epoch_of
from nefia.storage.file_store import open_store
from nefia.storage.wal.log_files import DIRECTORY
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.waiting import until

pytestmark = pytest.mark.realtime

LOST = ("--lost", "node-3", "--lost", "node-4")


def recover(daemon: Daemon, *arguments: str, code: int = 0) -> str:
    done = daemon.cli("cluster", "recover", *arguments)
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout + done.stderr


def follow_command(text: str) -> list[str]:
    """Return the arguments of the command that `recover` prints for another survivor."""
    (line,) = [line for line in text.splitlines() if "recover --follow" in line]
    return line.split()[3:]


def test_two_of_four_go_on_without_the_others(workdir: Path) -> None:
    with new_cluster(workdir, 4, raft=PATIENT) as cluster:
        cluster.form()
        first, second, third, fourth = cluster.daemons
        pushed = [first.call("queue_push", payload=number)["task"]["id"] for number in range(3)]
        token = first.call("queue_claim", worker="w")["task"]["token"]
        cluster.wait_equal()
        fourth.kill()
        running = recover(first, "--plan", *LOST, code=5)
        assert "data_in_use" in running
        third.pause()  # It no longer takes part, but is not off either.
        first.kill()
        second.kill()

        summary = workdir / "node-2.json"
        recover(second, "--export", str(summary))
        alone = recover(first, "--plan", "--lost", "node-2", *LOST)
        assert "Voters after:     node-1\n" in alone
        assert "the voter node-2 is listed neither" in recover(first, *LOST, code=5)
        given = (*LOST, "--summary", str(summary))
        assert "node-3 is not off" in recover(first, "--plan", *given)
        assert "node-3 is not off" in recover(first, *given, code=5)
        third.kill()

        winner, other = first, second
        planned = recover(first, "--plan", *given)
        assert "Nothing was changed" in planned
        done = recover(winner, *given, "--reason", "flood in rack 7")
        assert "Acknowledged" in done
        assert recover(winner, *given, code=5), "a second time: node-2 is of the lineage before"
        recover(other, *follow_command(done))
        winner.start()
        other.start()
        leader = cluster.wait_healthy()

        assert {member["id"] for member in leader.call("members")["members"]} == {
            "node-1",
            "node-2",
        }
        assert [task["id"] for task in leader.call("queue_list")["tasks"]] == pushed
        status = leader.status()
        assert (epoch_of(status["term"]), bool(status["lineage"])) == (1, True)
        later = leader.call("queue_claim", worker="w")["task"]["token"]
        assert later > token
        assert epoch_of(later) == 1
        events = leader.call("history")["events"]
        recovered = next(event for event in events if event["kind"] == "recovered")
        assert recovered["reason"] == "flood in rack 7 (without node-3, node-4)"
        shown = leader.cli("cluster", "history").stdout
        assert "recovered" in shown
        assert "flood in rack 7" in shown

        third.start()  # It was supposed to stay off.
        until(lambda: "of this cluster" in third.log_text, "it is refused")
        until(lambda: "of this cluster" in leader.log_text, "and told so on the other side")
        assert third.status()["leader_id"] is None
        until(lambda: "do not run it again" in third.cli("cluster", "why").stdout, "why says so")
        assert leader.status()["term"] == status["term"]
        refused = leader.cli("cluster", "add-peer", "node-3", "--addr", third.address)
        assert refused.returncode == 5
        assert "recovered without one of them" in refused.stderr
        third.kill()
        shutil.rmtree(third.state_dir / "cluster")
        third.start()
        third.wait_ready()
        leader.call("add_peer", id="node-3", addr=third.address, timeout=30)
        assert third.status()["lineage"] == status["lineage"]
        cluster.wait_equal()


def test_a_single_node_with_a_corrupt_log_continues_with_the_rest(workdir: Path) -> None:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        cluster.form()
        (alone,) = cluster.daemons
        for number in range(5):
            alone.call("queue_push", payload=f"number {number}")
        alone.kill()
        for segment in (alone.state_dir / "cluster" / DIRECTORY).glob("*.log"):
            segment.write_bytes(segment.read_bytes().replace(b"number 3", b"another "))

        alone.start()
        why = until(lambda: alone.cli("cluster", "why").stdout, "an answer")
        assert "Too few other nodes exist to repair it" in why
        assert "nefia cluster recover" in why
        alone.kill()
        assert "The log of node-1 is corrupt" in recover(alone)
        alone.start()
        cluster.wait_healthy()
        assert len(all_tasks(alone)) == 3


async def overwrite(data_dir: Path, index: int) -> None:
    """Replace the log from `index` on, as a later leader without those entries would."""
    store = await open_store(data_dir, None)
    await store.write(Write(1, hard_state=HardState(9), entries=(Entry(index, 9),)))
    await store.close()


def test_overwritten_tasks_come_back_from_the_log_that_was_set_aside(workdir: Path) -> None:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        (alone,) = cluster.form().daemons
        alone.call("queue_push", payload="kept")
        kept_index = alone.status()["commit_index"]
        alone.call("queue_push", payload="overwritten")
        alone.kill()
        trio.run(overwrite, alone.state_dir / "cluster", kept_index + 1)
        alone.start()
        assert [task["payload"] for task in all_tasks(cluster.wait_healthy())] == ["kept"]
        alone.kill()

        assert "replaced-log-1" in recover(alone, "--from-log", "replaced-log-7", code=1)
        assert "Nothing was changed" in recover(alone, "--from-log", "replaced-log-1", "--plan")
        recover(alone, "--from-log", "replaced-log-1")
        alone.start()
        tasks = all_tasks(cluster.wait_healthy())
        assert [task["payload"] for task in tasks] == ["kept", "overwritten"]


ABSURD = 2**64 - 1


async def forge_term(data_dir: Path, *, entry: bool) -> None:
    """Store a forged term that is the largest possible, and optionally an entry of that term."""
    store = await open_store(data_dir, None)
    last_index = (await store.load(0)).last_index
    entries = (Entry(last_index + 1, ABSURD, b"lie"),) if entry else ()
    await store.write(Write(1, hard_state=HardState(ABSURD), entries=entries))
    await store.close()


def test_a_cluster_with_an_absurd_term_can_be_recovered(workdir: Path) -> None:
    with new_cluster(workdir, raft=PATIENT) as cluster:
        first, second, third = cluster.form().daemons
        pushed = first.call("queue_push", payload="kept")["task"]["id"]
        cluster.wait_equal()
        for daemon in (third, second, first):  # Stop the leader last, so that no other is elected.
            daemon.kill()
            trio.run(partial(forge_term, daemon.state_dir / "cluster", entry=daemon is first))
        summary = workdir / "node-2.json"
        recover(second, "--export", str(summary))
        done = recover(first, "--lost", "node-3", "--summary", str(summary))
        recover(second, *follow_command(done))
        first.start()
        second.start()
        leader = cluster.wait_healthy()
        assert [task["id"] for task in leader.call("queue_list")["tasks"]] == [pushed]
        assert epoch_of(leader.status()["term"]) == 1
        shutil.rmtree(third.state_dir / "cluster")
        third.start()
        third.wait_ready()
        leader.call("add_peer", id="node-3", addr=third.address, timeout=30)
        cluster.wait_equal()

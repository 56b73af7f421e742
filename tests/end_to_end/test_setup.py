"""The documented set-up of a cluster, and its exact output."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import until

pytestmark = pytest.mark.realtime


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """One cluster for the tests that change nothing. Its first node stays the leader."""
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as workdir,
        new_cluster(Path(workdir), raft=PATIENT) as three,
    ):
        yield three.form()


def test_three_nodes_are_set_up_as_the_guide_says(cluster: Cluster) -> None:
    first, second, third = cluster.daemons
    addresses = [daemon.address for daemon in cluster.daemons]

    status = first.cli("cluster", "status")
    assert status.stdout == (
        "Node ID:    node-1\nState:      Leader\nIs Leader:  true\nLeader ID:  node-1\n"
    )
    assert second.cli("cluster", "status").stdout == (
        "Node ID:    node-2\nState:      Follower\nIs Leader:  false\nLeader ID:  node-1\n"
    )
    expected = (
        "ID       ADDRESS           STATE      LOCAL\n"
        f"node-1   {addresses[0]:<17} Leader     *\n"
        f"node-2   {addresses[1]:<17} Follower\n"
        f"node-3   {addresses[2]:<17} Follower\n"
    )
    assert first.cli("cluster", "members").stdout == expected
    relayed = third.cli("cluster", "members").stdout
    assert relayed == expected.replace("Leader     *", "Leader").replace(
        f"{addresses[2]:<17} Follower", f"{addresses[2]:<17} Follower   *"
    )


def test_a_second_init_is_refused_and_names_the_cluster(cluster: Cluster) -> None:
    first, second, _ = cluster.daemons
    cluster_id = first.status()["cluster_id"]
    again = first.cli("cluster", "init")
    assert again.returncode == 5
    assert cluster_id in again.stderr
    first.ok("cluster", "init", "--if-needed")
    assert second.cli("cluster", "init").returncode == 5, "it belongs to the cluster by now"


def test_init_while_the_daemon_runs(workdir: Path) -> None:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        (node,) = cluster.daemons
        node.start()
        node.wait_ready()
        waiting = node.cli("cluster", "status")
        assert waiting.stdout == (
            "Node ID:    node-1\nState:      Uninitialized\nIs Leader:  false\nLeader ID:  -\n"
        )
        assert json.loads(node.cli("cluster", "status", "-o", "json").stdout)["leader_id"] is None
        assert node.cli("queue", "push", "1").returncode == 4
        initialised = node.cli("cluster", "init")
        assert initialised.returncode == 0, initialised.stderr
        assert cluster.wait_leader() is node
        assert node.cli("cluster", "init").returncode == 5
        cluster_id = node.status()["cluster_id"]
        node.stop()
        offline = node.cli("cluster", "init")
        assert offline.returncode == 5
        assert cluster_id in offline.stderr


def test_a_waiting_node_says_how_it_is_added(workdir: Path) -> None:
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        first, second = cluster.daemons
        first.cli("cluster", "init")
        first.start()
        cluster.wait_leader()
        second.start()
        second.wait_ready()
        command = f"nefia cluster add-peer --id node-2 --addr {second.address}"
        until(lambda: "cluster_found" in second.log_text, "it finds the cluster")
        hint = second.status()["hint"]
        assert command in hint
        assert "node-1" in hint


def test_adding_again_changes_nothing(cluster: Cluster) -> None:
    first, second, _ = cluster.daemons
    before = first.status()["last_index"]
    again = first.call("add_peer", id="node-2", addr=second.address)
    assert again["changed"] is False
    assert first.status()["last_index"] == before


def test_a_node_of_another_cluster_is_not_added(cluster: Cluster, tmp_path: Path) -> None:
    with new_cluster(tmp_path, 1, raft=PATIENT) as other:
        (stranger,) = other.daemons
        stranger.cli("cluster", "init")
        stranger.start()
        other.wait_leader()
        first = cluster.daemons[0]
        before = first.call("members")
        refused = first.cli("cluster", "add-peer", "--id", "node-9", "--addr", stranger.address)
        # That address belongs to node-1, which is in another cluster.
        assert refused.returncode != 0
        assert "Nothing was changed" in refused.stderr
        assert [m["id"] for m in first.call("members")["members"]] == [
            m["id"] for m in before["members"]
        ]


def test_bad_configurations_are_reported_at_once(workdir: Path) -> None:
    config = workdir / "nefia.yaml"
    config.write_text("cluster:\n  enabled: true\n  node_id: a b\n  bind_adr: x\n")
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        (node,) = cluster.daemons
        node.config = config
        for command in (("config", "check"), ("daemon",)):
            checked = node.cli(*command)
            assert checked.returncode == 2, checked.stderr
            assert f"{config}:3" in checked.stderr
            assert f"{config}:4" in checked.stderr
            assert "bind_addr" in checked.stderr
            assert "Traceback" not in checked.stderr


def test_a_single_node_runs_without_a_cluster(workdir: Path) -> None:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        (node,) = cluster.daemons
        node.config.write_text("cluster:\n  enabled: false\n")
        node.start()
        node.wait_ready()
        cluster.wait_leader()
        node.ok("queue", "push", '{"a": 1}')
        assert "add-peer" not in node.log_text, "it waits for nobody"
        told = node.cli("cluster", "members")
        assert told.returncode == 4
        assert "cluster.enabled" in told.stderr


def test_a_node_with_other_settings_is_warned_of(workdir: Path) -> None:
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        first, second = cluster.daemons
        changed = json.loads(second.config.read_text())
        changed["cluster"]["raft"] |= {"trailing_logs": 77}
        second.config.write_text(json.dumps(changed))
        cluster.form()
        until(lambda: all("warning" in each.call("status") for each in cluster.daemons), "drift")
        shown = second.cli("cluster", "status")
        assert "differs from leader node-1: cluster.raft.trailing_logs" in shown.stderr
        checked = first.cli("cluster", "status", "--check")
        assert checked.returncode == 3
        assert "of node-2 differs from leader node-1: cluster.raft.trailing_logs" in checked.stderr


def test_a_node_that_was_reloaded_alone_is_warned_of(workdir: Path) -> None:
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        cluster.form()
        second = cluster.daemons[1]
        equal = json.loads(second.config.read_text())
        reactor = {"name": "reactor", "kind": "reactor"}

        def reload(services: list[dict[str, str]]) -> None:
            second.config.write_text(json.dumps(equal | {"services": services}))
            second.reload()

        assert "warning" not in second.call("status")
        reload([reactor])
        counts = "the number of services (1, and 0 on the leader)"
        until(lambda: counts in second.call("status").get("warning", ""), "they differ", 60)
        reload([])
        until(lambda: "warning" not in second.call("status"), "they are alike again")


def test_a_reload_reports_the_settings_that_it_did_not_apply(workdir: Path) -> None:
    """An invalid file changes nothing, and `raft:` needs a restart. Status reports both."""
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        cluster.form()
        (node,) = cluster.daemons
        sound = json.loads(node.config.read_text())

        def reload(text: str) -> None:
            node.config.write_text(text)
            node.reload()

        def warned_of(what: str) -> bool:
            return what in node.call("status").get("warning", "")

        reload("cluster: [")
        until(lambda: warned_of("the last reload changed nothing"), "it says so")
        assert node.cli("cluster", "status", "--check").returncode == 3
        raft = sound["cluster"] | {"raft": PATIENT | {"apply_timeout": "9s"}}
        reload(json.dumps(sound | {"cluster": raft}))
        until(lambda: warned_of("cluster.raft.apply_timeout changed in nefia.yaml"), "it says so")
        reload(json.dumps(sound))
        until(lambda: "warning" not in node.call("status"), "all is in force")

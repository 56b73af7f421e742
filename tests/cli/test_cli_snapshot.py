"""`nefia snapshot` and `nefia cluster snapshot` against a fake daemon and real files."""

import json
import time
from base64 import b64encode
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from msgspec.structs import replace

from nefia.admin.protocol import AdminRequest
from nefia.base.errors import (
    ChangeInProgress,
    NefiaError,
    NoLeader,
    OutcomeUnknown,
    ShuttingDown,
)
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.cli.hub.tunnel.policy_file import PolicyFile
from nefia.hub.access import edits
from nefia.state.codec import RECORDS
from nefia.state.commands import BeginRestore, Change, EndRestore
from nefia.state.machine import Machine
from nefia.state.records import (
    AccessRule,
    KeyValue,
    Task,
    TunnelAccess,
    TunnelPeer,
)
from nefia.state.restore import decode_step
from nefia.state.tunnels.peers import Tunnels
from nefia.storage.snapshot.file_store import SnapshotDirectory
from nefia.storage.snapshot.format import Encoder, Sealer, SnapshotInfo
from tests import ROOT
from tests.cli.fake_daemon import FakeDaemon, ask, follower, losing, run
from tests.storage.sample_snapshots import described, state

pytestmark = pytest.mark.slow

INDEX = 40
TASKS = 1_200
PEER = TunnelPeer("wg0", "laptop", "A" * 43 + "=", ("10.77.0.2/32",))


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SnapshotDirectory:
    """The data directory of a node with two snapshots."""
    config = tmp_path / "nefia.yaml"
    config.write_text(
        "cluster: {enabled: true, node_id: n1, bind_addr: '127.0.0.1:9700',"
        " advertise_addr: '127.0.0.1:9700'}\n"
    )
    monkeypatch.setenv("NEFIA_CONFIG", str(config))
    data_dir = tmp_path / "cluster"
    data_dir.mkdir()
    directory = SnapshotDirectory(data_dir / "snapshots")
    for index in (7, INDEX):
        make(directory, index)
    return directory


def make(directory: SnapshotDirectory, index: int, *more: Any) -> None:
    (kind, counters), *tasks = state(index, TASKS)
    encoder = Encoder([(kind, evolve(counters, last_token=1)), *tasks, *more])
    sealer = Sealer()
    path, file = directory.begin(f"2-{index}")
    while records := encoder.next_chunk():
        file.append(sealer.seal(records))
    file.sync()
    file.close()
    directory.complete(path, sealer.info(described(index), encoder.kinds))


def newest(directory: SnapshotDirectory) -> SnapshotInfo:
    return directory.available[0]


TAKEN = {"index": INDEX, "term": 2, "bytes": 5}


def save(tmp_path: Path, *options: str, **answers: Any) -> Any:
    (tmp_path / "admin.sock").unlink(missing_ok=True)
    with FakeDaemon(tmp_path, **follower() | {"snapshot": TAKEN} | answers):
        return run("snapshot", "save", str(tmp_path / "f"), *options)


class TestSaving:
    def test_a_file_that_can_be_inspected(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        saved = save(tmp_path)
        assert saved.exit_code == 0
        assert f"2-{INDEX} is in {tmp_path}/f: {TASKS + 1} records" in saved.stdout
        assert (tmp_path / "f").stat().st_mode & 0o777 == 0o600
        shown = run("snapshot", "inspect", str(tmp_path / "f"))
        assert f"ID:          2-{INDEX}\n" in shown.stdout
        assert f"Date:        {time.strftime('%Y-', time.gmtime())}" in shown.stdout
        assert "Cluster ID:  cluster-a\n" in shown.stdout
        assert "Members:     node-1, node-2\n" in shown.stdout
        assert f"task     {TASKS}" in shown.stdout

    def test_as_json(self, tmp_path: Path, directory: SnapshotDirectory) -> None:
        told = json.loads(save(tmp_path, "-o", "json").stdout)
        seen = run("snapshot", "inspect", str(tmp_path / "f"), "-o", "json").stdout
        assert told == json.loads(seen)
        assert (told["index"], told["term"]) == (INDEX, 2)
        assert told["kinds"]["task"]["count"] == TASKS

    def test_without_a_daemon_the_newest_snapshot_is_saved(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        saved = run("snapshot", "save", str(tmp_path / "f"))
        assert saved.exit_code == 1, "a script must not take it for the present state"
        assert f"2-{INDEX} is in" in saved.stdout
        assert "No daemon is running here" in saved.stderr

    def test_a_corrupt_snapshot_replaces_nothing(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        save(tmp_path)
        before = (tmp_path / "f").read_bytes()
        data = directory.place_of(newest(directory)) / "data"
        spoilt = bytearray(data.read_bytes())
        spoilt[-3] ^= 4
        data.write_bytes(spoilt)
        refused = save(tmp_path)
        assert refused.exit_code == 1
        assert "data_damaged" in refused.stderr
        assert (tmp_path / "f").read_bytes() == before
        assert not list(tmp_path.glob(".f*"))

    def test_without_any_snapshot(self, tmp_path: Path, directory: SnapshotDirectory) -> None:
        directory.prune(0)
        refused = run("snapshot", "save", str(tmp_path / "f"))
        assert refused.exit_code == 1
        assert "there is no snapshot in" in refused.stderr

    def test_into_a_directory_that_is_not_there(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        refused = run("snapshot", "save", str(tmp_path / "no" / "f"))
        assert refused.exit_code == 1
        assert f"not_found: there is no directory {tmp_path / 'no'}." in refused.stderr

    def test_onto_a_directory(self, tmp_path: Path, directory: SnapshotDirectory) -> None:
        refused = run("snapshot", "save", str(tmp_path))
        assert refused.exit_code == 2
        assert f"{tmp_path} is a directory.\nNothing was changed. Give the name" in refused.stderr

    def test_while_one_is_restored(self, tmp_path: Path, directory: SnapshotDirectory) -> None:
        busy = ChangeInProgress("a snapshot is being restored")
        assert save(tmp_path, snapshot=busy).exit_code == 5
        assert not (tmp_path / "f").exists()

    def test_without_a_leader_it_is_not_dated_now(
        self, tmp_path: Path, directory: SnapshotDirectory, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("nefia.cli.snapshot.CATCH_UP_SECONDS", 0)
        saved = save(tmp_path, "-o", "json", history=NoLeader("there is no leader"))
        assert "may lack later changes: there is no leader" in saved.stderr
        assert json.loads(saved.stdout)["date"] is None


def test_taking_one(tmp_path: Path) -> None:
    result, _ = ask(tmp_path, "snapshot", TAKEN, "cluster", "snapshot")
    assert result.stdout == f"Snapshot 2-{INDEX} is taken: 5 bytes.\n"
    (tmp_path / "admin.sock").unlink()
    result, _ = ask(tmp_path, "snapshot", TAKEN, "cluster", "snapshot", "-o", "json")
    assert json.loads(result.stdout) == TAKEN


def test_inspecting_a_file_that_is_no_snapshot(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("hello\n")
    refused = run("snapshot", "inspect", str(tmp_path / "f"))
    assert refused.exit_code == 1
    assert "data_damaged" in refused.stderr
    assert "Traceback" not in refused.stderr


def test_a_file_of_a_release_is_dated_by_its_history() -> None:
    recorded = ROOT / "fixtures" / "snapshots" / "format-1.snapshot"
    shown = json.loads(run("snapshot", "inspect", str(recorded), "-o", "json").stdout)
    assert shown["date"].startswith("2026-09-21T")


class TestPolicy:
    def inspect(self, tmp_path: Path, directory, records: list[Any], *options: str) -> Any:
        make(directory, INDEX + 1, *Tunnels(records).records())
        run("snapshot", "save", str(tmp_path / "f"))
        return run("snapshot", "inspect", str(tmp_path / "f"), "--policy", *options)

    def read(self, tmp_path: Path, printed: Any) -> Any:
        assert printed.exit_code == 0, printed.stderr
        (tmp_path / "old.yaml").write_text(printed.stdout)
        return edits.stored(PolicyFile(tmp_path / "old.yaml").read().policy)

    def test_it_is_a_file_for_apply(self, tmp_path: Path, directory) -> None:
        printed = self.inspect(tmp_path, directory, [STAFF])
        assert self.read(tmp_path, printed) == STAFF.policy

    def test_a_tunnel_may_have_had_no_rules(self, tmp_path: Path, directory) -> None:
        printed = self.inspect(tmp_path, directory, [PEER])
        assert not self.read(tmp_path, printed).is_restricted

    def test_one_of_several_tunnels_is_chosen(self, tmp_path: Path, directory) -> None:
        records = [STAFF, replace(CLOSED, service="wg1")]
        printed = self.inspect(tmp_path, directory, records, "--service", "wg1")
        assert self.read(tmp_path, printed) == CLOSED.policy

    @pytest.mark.parametrize("options", [(), ("--service", "wg2")])
    def test_no_tunnel_is_guessed(self, tmp_path: Path, directory, options) -> None:
        records = [STAFF, replace(CLOSED, service="wg1")]
        refused = self.inspect(tmp_path, directory, records, *options)
        assert refused.exit_code != 0
        assert refused.stdout == ""
        assert "wg0, wg1" in refused.stderr


class Cluster:
    """Handles the steps of a restore as a leader would."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.feature_level = NEWEST_LEVEL
        self.forwarded: set[bool] = set()
        self.later: list[tuple[int, str | None]] = []
        """The successive terms and leaders that it reports once all steps have arrived."""

    def restore(self, request: AdminRequest) -> dict[str, Any]:
        step = decode_step(request.params.step)
        if isinstance(step, BeginRestore) and not request.params.accept:
            return losing("present_state")(request)
        self.forwarded.add(request.forward)
        index = self.machine.applied_index + 1
        self.machine.apply(index, [Change(1_000, request.request_id, step)])
        if isinstance(step, EndRestore):
            self.later = [(2, "n1"), (9, None), (9, "n1")]
        return {"changed": isinstance(step, EndRestore)}

    def status(self, _: AdminRequest) -> dict[str, Any]:
        term, leader_id = self.later.pop(0) if self.later else (2, "n1")
        return {"term": term, "leader_id": leader_id, "feature_level": self.feature_level}

    def records(self, _: AdminRequest) -> dict[str, Any]:
        records = [
            b64encode(RECORDS.encode(it)).decode() for it in self.machine.kv.table.snapshot()
        ]
        has_peers = bool(self.machine.tunnels.table.records)
        return {"records": records, "cursor": None, "has_peers": has_peers}


PREVIEWS = {"snapshot_records": {"records": [], "cursor": None}}
empty_daemon = partial(FakeDaemon, **PREVIEWS)
STAFF = TunnelAccess("wg0", "none", (AccessRule("staff", "10.1.0.0/24", "443/tcp"),))
CLOSED = TunnelAccess("wg0", "none")
PHONE = TunnelPeer("wg0", "phone", "B" * 42 + "A=", ("10.77.0.3/32",))


class TestRestoring:
    def restore(
        self,
        tmp_path: Path,
        cluster: Cluster,
        cluster_id: str,
        *options: str,
        stdin: str | None = None,
    ) -> tuple[Any, list[str]]:
        """Restore the file `f`, with --yes unless `stdin` is given."""
        if stdin is None:
            options = (*options, "--yes")
        (tmp_path / "admin.sock").unlink(missing_ok=True)

        def status(request: AdminRequest) -> dict[str, Any]:
            return cluster.status(request) | {"cluster_id": cluster_id}

        answers = {"snapshot_restore": cluster.restore, "snapshot_records": cluster.records}
        with FakeDaemon(tmp_path, status=status, **answers) as daemon:
            result = run("snapshot", "restore", str(tmp_path / "f"), *options, stdin=stdin)
        return result, [each.action for each in daemon.requests if each.action not in PREVIEWS]

    def test_the_state_is_that_of_the_file(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        save(tmp_path)
        cluster = Cluster()
        result, _ = self.restore(tmp_path, cluster, "cluster-a")
        assert result.exit_code == 0, result.stderr
        assert result.stdout == f"Restored 0 sessions and {TASKS} tasks of 2-{INDEX}.\n"
        tasks, cursor = cluster.machine.list_tasks(limit=1_000)
        assert [task.number for task in tasks] == list(range(1, 1 + len(tasks)))
        assert cursor
        assert cluster.forwarded == {True}
        assert not cluster.later, "the next request finds the new epoch's leader"

    def test_the_preview_and_the_steps_each_check_a_task_once(
        self, tmp_path: Path, directory: SnapshotDirectory, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Checking is most of the command's work."""
        save(tmp_path)
        checks: list[Task] = []
        monkeypatch.setattr(Task, "check", lambda task: checks.append(task))
        self.restore(tmp_path, Cluster(), "cluster-a")
        assert len(checks) == 2 * TASKS

    def test_another_leader_continues_the_restore(
        self, tmp_path: Path, directory: SnapshotDirectory, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("nefia.cli.framework.RETRY_SECONDS", 0.0)
        save(tmp_path)
        cluster = Cluster()
        failures: list[NefiaError] = [NoLeader("an election"), OutcomeUnknown("who knows")]
        restore = cluster.restore

        def now_and_then(request: AdminRequest) -> Any:
            """The second time the step is applied all the same, but its answer is lost."""
            if cluster.machine.applied_index == 3 and failures:
                if len(failures) == 1:
                    restore(request)
                return failures.pop(0)
            return restore(request)

        monkeypatch.setattr(cluster, "restore", now_and_then)
        result, _ = self.restore(tmp_path, cluster, "cluster-a")
        assert result.exit_code == 0, result.stderr
        assert not failures
        assert cluster.machine.get_task(str(TASKS)).number == TASKS

    def test_a_daemon_that_stops_before_the_election_does_not_undo_the_restore(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        save(tmp_path)
        cluster = Cluster()

        def status(request: AdminRequest) -> Any:
            if cluster.forwarded:
                return ShuttingDown("the daemon is stopping")
            return cluster.status(request) | {"cluster_id": "cluster-a"}

        (tmp_path / "admin.sock").unlink(missing_ok=True)
        with empty_daemon(tmp_path, status=status, snapshot_restore=cluster.restore):
            result = run("snapshot", "restore", str(tmp_path / "f"), "--yes")
        assert result.exit_code == 0, result.stderr
        assert result.stdout.startswith("Restored ")
        assert "may not have restarted yet: the daemon is stopping" in result.stderr

    def test_a_snapshot_of_an_embedding_program_is_refused(self, tmp_path: Path) -> None:
        """The state of the program's machine would be missing."""
        recorded = ROOT / "fixtures" / "snapshots" / "format-1.snapshot"
        (tmp_path / "f").write_bytes(recorded.read_bytes())
        result, actions = self.restore(tmp_path, Cluster(), "c1", "--dry-run", "--force")
        assert result.exit_code == 5
        assert "other_machine" in result.stderr
        assert actions == ["status"]

    def test_a_dry_run_changes_nothing(self, tmp_path: Path, directory: SnapshotDirectory) -> None:
        save(tmp_path)
        result, actions = self.restore(tmp_path, Cluster(), "cluster-a", "--dry-run")
        assert result.exit_code == 0
        assert "nothing was changed" in result.stdout
        assert actions == ["status"]

    @pytest.mark.landing(first=1)
    @pytest.mark.parametrize("stdin", ["", "y\n"])
    def test_a_script_needs_yes(
        self, tmp_path: Path, directory: SnapshotDirectory, stdin: str
    ) -> None:
        save(tmp_path)
        cluster = Cluster()
        result, _ = self.restore(tmp_path, cluster, "cluster-a", stdin=stdin)
        assert (result.exit_code, cluster.forwarded) == (5, set())
        assert "--yes" in result.stderr

    def test_it_asks_on_a_terminal(
        self, tmp_path: Path, directory: SnapshotDirectory, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        save(tmp_path)
        monkeypatch.setattr("os.isatty", lambda _: True)
        cluster = Cluster()
        result, _ = self.restore(tmp_path, cluster, "cluster-a", stdin="\n")
        lost, vpn, restart, _, question, *_ = result.stderr.splitlines()
        assert lost.endswith("would be lost.")
        assert vpn.endswith("stay as they are.")
        assert restart.startswith("The services would restart")
        assert question.startswith("Replace all sessions")
        assert (result.exit_code, cluster.forwarded) == (5, set())
        assert self.restore(tmp_path, Cluster(), "cluster-a", stdin="y\n")[0].exit_code == 0
        assert self.restore(tmp_path, Cluster(), "cluster-a", "--yes")[0].exit_code == 0

    @pytest.mark.landing(first=1)
    @pytest.mark.parametrize(
        ("cluster_id", "saved", "present", "options", "after"),
        [
            ("cluster-a", [PEER, STAFF], [], (), []),
            ("cluster-a", [PEER, STAFF], [PHONE], (), [PHONE]),
            ("cluster-b", [STAFF], [], (), []),
            ("cluster-b", [STAFF], [PHONE], (), [PHONE]),
            ("cluster-b", [PEER, STAFF], [], (), [PEER, STAFF]),
            ("cluster-b", [PEER, STAFF], [CLOSED], (), [PEER, STAFF]),
            ("cluster-b", [PEER, STAFF], [], ("--without-vpn",), []),
            ("cluster-b", [PEER, STAFF], [PHONE], ("--without-vpn",), [PHONE]),
        ],
    )
    def test_only_a_cluster_without_peers_takes_the_vpn_of_another(
        self, tmp_path: Path, directory, cluster_id, saved, present, options, after
    ) -> None:
        make(directory, INDEX + 1, *Tunnels(saved).records())
        run("snapshot", "save", str(tmp_path / "f"))
        cluster = Cluster()
        cluster.machine.tunnels = Tunnels(present)

        result, _ = self.restore(tmp_path, cluster, cluster_id, "--force", *options)

        assert result.exit_code == 0, result.stderr
        assert cluster.machine.replaced == 1
        assert [record for _, record in cluster.machine.tunnels.records()] == after
        assert ("removed after the snapshot would work again" in result.stderr) == (PEER in after)
        assert ("stay as they are" in result.stderr) == (PEER not in after)

    def test_the_peers_of_two_clusters_are_not_mixed(self, tmp_path: Path, directory) -> None:
        make(directory, INDEX + 1, ("tunnel_peer", PEER))
        run("snapshot", "save", str(tmp_path / "f"))
        cluster = Cluster()
        cluster.machine.tunnels = Tunnels([replace(PHONE, is_removed=True)])

        result, actions = self.restore(tmp_path, cluster, "cluster-b", "--force")

        assert (result.exit_code, actions) == (1, ["status"])
        assert "--without-vpn" in result.stderr
        assert "nefia restore" in result.stderr

    def test_old_rights_are_refused(self, tmp_path: Path, directory) -> None:
        save(tmp_path)
        result, actions = self.restore(tmp_path, Cluster(), "cluster-a", "--old-rights")
        assert (result.exit_code, actions) == (2, [])
        assert "nefia snapshot inspect FILE --policy" in result.stderr

    def test_it_lists_the_keys_that_differ_without_their_values(
        self, tmp_path: Path, directory
    ) -> None:
        saved = [KeyValue(key, "secret", 1) for key in ("changed", "deleted", "same")]
        make(directory, INDEX + 1, *(("key_value", it) for it in saved), ("tunnel_peer", PEER))
        run("snapshot", "save", str(tmp_path / "f"))
        cluster = Cluster()
        for each in (KeyValue("added", "secret", 2), KeyValue("changed", "x", 3), saved[2]):
            cluster.machine.kv.store(each)

        result, _ = self.restore(tmp_path, cluster, "cluster-a", "--dry-run", "-o", "json")

        assert json.loads(result.stdout)["differences"] == [
            "key value added would be deleted.",
            "key value changed would be changed.",
            "key value deleted would be added.",
        ]
        assert "secret" not in result.stdout + result.stderr

    def test_a_snapshot_of_another_cluster_is_refused(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        save(tmp_path)
        result, actions = self.restore(tmp_path, Cluster(), "cluster-b")
        assert result.exit_code == 5
        assert "from the cluster cluster-a, but this cluster is cluster-b" in result.stderr
        assert actions == ["status"]
        forced, _ = self.restore(tmp_path, Cluster(), "cluster-b", "--force")
        assert forced.exit_code == 0

    def test_corruption_is_found_before_anything_is_sent(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        save(tmp_path)
        file = tmp_path / "f"
        file.write_bytes(file.read_bytes()[:-1])
        result, actions = self.restore(tmp_path, Cluster(), "cluster-a")
        assert result.exit_code == 1
        assert "data_damaged" in result.stderr
        assert actions == []

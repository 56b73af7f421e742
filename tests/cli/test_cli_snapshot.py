"""`nefia snapshot` and `nefia cluster snapshot` against a fake daemon and real files."""

from __future__ import annotations

import json
import time
from base64 import b64encode
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from nefia.admin.protocol import AdminRequest
from nefia.base.errors import (
    ChangeInProgress,
    InvalidArgument,
    NefiaError,
    NoLeader,
    OutcomeUnknown,
    ServiceFailed,
    ShuttingDown,
)
from nefia.state.codec import RECORDS
from nefia.state.commands import Change, EndRestore
from nefia.state.machine import Machine
from nefia.state.records import (
    AccessRule,
    DisabledKey,
    NamedAddresses,
    PeerProfile,
    Task,
    TunnelAccess,
    TunnelDns,
    TunnelPeer,
)
from nefia.state.restore import decode_step
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.rights import EnabledKey, PeerRights, TunnelRights, encode_rights
from nefia.storage.snapshot.file_store import SnapshotDirectory
from nefia.storage.snapshot.format import Encoder, Sealer, SnapshotInfo
from tests import ROOT
from tests.cli.fake_daemon import FakeDaemon, ask, follower, run
from tests.storage.sample_snapshots import described, state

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
    encoder, sealer = Encoder([*state(index, TASKS), *more]), Sealer()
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


class Cluster:
    """Handles the steps of a restore as a leader would."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.forwarded: set[bool] = set()
        self.later: list[tuple[int, str | None]] = []
        """The successive terms and leaders that it reports once all steps have arrived."""

    def restore(self, request: AdminRequest) -> dict[str, Any]:
        self.forwarded.add(request.forward)
        step = decode_step(request.params.step)
        index = self.machine.applied_index + 1
        self.machine.apply(index, [Change(1_000, request.request_id, step)])
        if isinstance(step, EndRestore):
            self.later = [(2, "n1"), (9, None), (9, "n1")]
        return {"changed": isinstance(step, EndRestore)}

    def status(self, _: AdminRequest) -> dict[str, Any]:
        term, leader_id = self.later.pop(0) if self.later else (2, "n1")
        return {"term": term, "leader_id": leader_id}


PREVIEWS = {
    each: {"records": [], "cursor": None} for each in ("snapshot_rights", "snapshot_records")
}
empty_daemon = partial(FakeDaemon, **PREVIEWS)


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

        with empty_daemon(tmp_path, status=status, snapshot_restore=cluster.restore) as daemon:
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

    @pytest.mark.parametrize("stdin", ["", "y\n"])
    def test_a_script_needs_yes(
        self, tmp_path: Path, directory: SnapshotDirectory, stdin: str
    ) -> None:
        save(tmp_path)
        result, actions = self.restore(tmp_path, Cluster(), "cluster-a", stdin=stdin)
        assert (result.exit_code, actions) == (5, ["status"])
        assert "Add --yes" in result.stderr

    def test_it_asks_on_a_terminal(
        self, tmp_path: Path, directory: SnapshotDirectory, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        save(tmp_path)
        monkeypatch.setattr("os.isatty", lambda _: True)
        result, actions = self.restore(tmp_path, Cluster(), "cluster-a", stdin="\n")
        lost, restart, question, *_ = result.stderr.splitlines()
        assert lost.endswith("All later changes would be lost.")
        assert restart.startswith("The services would restart")
        assert question.startswith("Replace all sessions")
        assert (result.exit_code, actions) == (5, ["status"])
        assert self.restore(tmp_path, Cluster(), "cluster-a", stdin="y\n")[0].exit_code == 0
        assert self.restore(tmp_path, Cluster(), "cluster-a", "--yes")[0].exit_code == 0

    def test_it_names_the_peers_that_it_drops(
        self, tmp_path: Path, directory: SnapshotDirectory
    ) -> None:
        def peer(name: str, key: str, source: str = "cluster") -> dict[str, str]:
            return {"name": name, "public_key": key, "source": source, "state": "active"}

        def listed(request: AdminRequest) -> Any:
            if request.params.service == "wg1":
                return ServiceFailed("its file is missing")
            if request.params.service == "app":
                return InvalidArgument("there is no tunnel app")
            if request.params.cursor:
                return {"peers": [peer("tablet", "c"), peer("office", "d", "file")], "cursor": None}
            return {"peers": [peer("laptop", PEER.public_key), peer("phone", "b")], "cursor": "b"}

        make(directory, INDEX + 1, ("tunnel_peer", PEER))
        run("snapshot", "save", str(tmp_path / "f"))
        services = [{"name": name, "kind": "wireguard"} for name in ("wg0", "wg1")]
        services.append({"name": "app", "kind": "command"})
        status = {"cluster_id": "cluster-a", "services": services, "feature_level": 4}
        with empty_daemon(tmp_path, status=status, tunnel_list=listed):
            command = ("snapshot", "restore", str(tmp_path / "f"), "--dry-run")
            shown = run(*command, "--old-rights").stdout
        assert "Peers of wg0 that would be dropped: phone, tablet.\n" in shown
        assert "The peers of wg1 cannot be compared: its file is missing.\n" in shown
        assert " app" not in shown
        assert "access rules, groups and expiries would return" in shown

    def test_it_lists_the_settings_that_would_change(self, tmp_path: Path, directory) -> None:
        payroll = NamedAddresses("payroll", ("10.1.0.20",))
        then = TunnelDns("wg0", "10.77.0.1", "vpn.internal", ("10.1.0.53",), servers=(payroll,))
        now = replace(then, upstreams=("10.1.0.54",), servers=())
        make(directory, INDEX + 1, ("tunnel_dns", then))
        run("snapshot", "save", str(tmp_path / "f"))
        page = {"records": [b64encode(RECORDS.encode(now)).decode()], "cursor": None}

        with empty_daemon(tmp_path, status={"cluster_id": "cluster-a"}, snapshot_records=page):
            shown = run("snapshot", "restore", str(tmp_path / "f"), "--dry-run").stdout

        assert "tunnel dns wg0: upstreams is 10.1.0.54 now, and would be 10.1.0.53.\n" in shown
        assert "servers[payroll].addresses is not set now, and would be 10.1.0.20.\n" in shown

    @pytest.mark.parametrize("options", [(), ("--old-rights",)])
    def test_it_lists_the_rights_that_differ(self, tmp_path: Path, directory, options) -> None:
        def rights(hours: int, group: str, default: str, to: str) -> list[Any]:
            return [
                replace(PEER, expires_ms=2**41 + hours * 3_600_000),
                PeerProfile("wg0", PEER.public_key, group=group),
                TunnelAccess("wg0", default, (AccessRule("staff", to),)),
            ]

        then, now = rights(9, "staff", "any", "internet"), rights(1, "guests", "none", "hub")
        then.append(DisabledKey(PEER.public_key))
        other = TunnelPeer("wg0", "phone", "B" * 42 + "A=", ("10.77.0.3/32",))
        make(directory, INDEX + 1, *Tunnels([*then, other]).records())
        run("snapshot", "save", str(tmp_path / "f"))
        cluster = Cluster()
        cluster.machine.tunnels = Tunnels(now)
        present = PeerRights(*now[:2], False), TunnelRights(now[2]), EnabledKey(PEER.public_key)
        with empty_daemon(
            tmp_path,
            status=lambda request: cluster.status(request) | {"cluster_id": "cluster-a"},
            snapshot_rights={"records": [*map(encode_rights, present)], "cursor": None},
            snapshot_restore=cluster.restore,
        ) as daemon:
            shown = run("snapshot", "restore", str(tmp_path / "f"), "--yes", *options).stderr
        undone = [
            "wg0: the default would change from none to any.",
            "wg0: the group staff would gain internet.",
            "wg0: the group staff would lose hub.",
            "wg0: this would change: rule removed: staff may reach hub.",
            "wg0: this would change: rule added: staff may reach internet.",
        ]
        staying = [
            "wg0: this would stay: the default is none now, and any in the snapshot.",
            "wg0: this would stay: the group staff has since lost internet.",
            "wg0: this would stay: the group staff has since gained hub.",
            "wg0: this would stay: since the snapshot, rule removed: staff may reach internet.",
            "wg0: this would stay: since the snapshot, rule added: staff may reach hub.",
        ]
        assert "The services would restart, which interrupts the VPN" in shown
        assert ("cannot tell which guarded addresses of wg0" in shown) == bool(options)
        assert [line[2:] for line in shown.splitlines() if line.startswith("  ")] == [
            *(undone if options else staying),
            "laptop of wg0 expires 8h later in the snapshot.",
            "laptop of wg0 has the group guests now, and the group staff in the snapshot.",
            "laptop of wg0 is enabled now, and disabled in the snapshot.",
            "phone of wg0 is only in the snapshot, and gets the rights it had then.",
        ]
        restored = {record for _, record in cluster.machine.tunnels.records()}
        assert restored == {other, *(then if options else now)}
        *_, last = (each for each in daemon.requests if each.action == "snapshot_restore")
        assert last.params.old_rights == bool(options)

    def test_old_rights_announce_what_they_open(self, tmp_path: Path, directory) -> None:
        then = TunnelAccess("wg0", "none", (AccessRule("staff", "10.1.0.0/24"),))
        now = replace(then, rules=())
        make(directory, INDEX + 1, *Tunnels([then]).records())
        run("snapshot", "save", str(tmp_path / "f"))
        payroll = {"text": "10.1.0.21 (payroll)", "to": [], "excluded": [], "is_cut": False}
        payroll |= {"ports": [], "excluded_ports": []}
        gain = {"group": "staff", "what": payroll, "guard": "it is guarded"}
        command = ("snapshot", "restore", str(tmp_path / "f"), "--dry-run")
        with empty_daemon(
            tmp_path,
            status={"cluster_id": "cluster-a"},
            snapshot_rights={"records": [encode_rights(TunnelRights(now))], "cursor": None},
            tunnel_access_openings={"guarded": [gain], "has_more_guarded": False, "moved": []},
        ) as daemon:
            assert "opens" not in run(*command).stdout
            shown = run(*command, "--old-rights").stdout
        assert "wg0: for staff, this opens 10.1.0.21 (payroll), although it is" in shown
        [asked] = (it.params for it in daemon.requests if it.action == "tunnel_access_openings")
        assert [rule.to for rule in asked.policy.rules] == ["10.1.0.0/24"]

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

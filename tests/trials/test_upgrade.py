"""Upgrades from the releases, which are installed from git history."""

import json
import os
import shutil
import signal
import subprocess
from contextlib import contextmanager
from itertools import count
from multiprocessing import get_context

import pytest
import trio

import nefia
from nefia.base.build import build_id
from nefia.base.errors import EXIT_CODES
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.guard import ipc
from nefia.state.codec import FEATURES
from nefia.storage.file_store import open_store
from nefia.storage.migrations.migration import migrate_if_needed
from nefia.storage.snapshot.backup import newest_in
from tests.lab import faults
from tests.lab.cluster import new_cluster
from tests.lab.corruption import flip_bit, snapshots_of
from tests.lab.daemon import PATIENT
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard
from tests.releases import FIXTURES, RELEASES, data
from tests.releases.crashing import crash_at
from tests.releases.load import Load
from tests.releases.record import stories_of
from tests.releases.setups import SETUPS, SetUpHub
from tests.waiting import until

FIRST = RELEASES[0]
TODAY = None
PREVIOUS = RELEASES[-1]
"""The only release whose nodes can run together with today's."""
PREVIOUS_GUARD_VERSION = 13
SERVICES = [{"name": "app", "kind": "command", "run": ["sleep", "3600"]}]
DECLARED = [SERVICES[0] | {"accept_local_data": []}]
"""A command from before 0.10.0 needs this key, which its own release does not know."""
SHORT_LOG = {"trailing_logs": 10}
"""A node that was away needs a snapshot once the leader has taken one."""
BAD_EVENTS = ("garbage", "state_differs", "snapshot_damaged", "log_damaged")
REPLAYED_SEEDS = range(100, 115)

from_previous = pytest.mark.parametrize("old", [PREVIOUS])
from_each_release = pytest.mark.parametrize("old", RELEASES[1:])


@contextmanager
def running(release, directory, size=3):
    with new_cluster(directory, size, raft=PATIENT | SHORT_LOG) as cluster:
        for daemon in cluster.daemons:
            daemon.release = release
            daemon.configure(services=SERVICES)
        yield cluster


def start_as(release, daemon):
    daemon.release = release
    daemon.start()
    daemon.wait_ready()


def serving(cluster):
    """Wait for a healthy leader whose service runs."""

    def leader_serves():
        leader = cluster.wait_healthy()
        return leader.runs_services() and leader

    return until(leader_serves, "the leader runs the service")


def run(release, daemon, *words, status=0):
    """Run a release's command against a node, and return what it printed."""
    done = daemon.execute(daemon.argv_of(release, *words))
    assert done.returncode == status, (release, words, done.returncode, done.stderr)
    return done.stdout.strip() if status == 0 else done.stderr


def check_logs(cluster, *, tolerated=None):
    for daemon in cluster.daemons:
        bad = [line for line in daemon.log_text.splitlines() if any(e in line for e in BAD_EVENTS)]
        bad = [line for line in bad if not (tolerated and tolerated in line)]
        assert not bad, (daemon.node_id, bad[:3])


@from_previous
def test_a_rolling_upgrade_under_load_loses_nothing(old, tmp_path):
    with running(old, tmp_path) as cluster:
        one, two, three = cluster.form().daemons
        cluster.lead_with(one)
        with Load(cluster) as load:
            load.goes_on()
            restart_by_snapshot(cluster, load, three, TODAY)
            restart_by_snapshot(cluster, load, three, old)  # A downgrade is still possible.
            restart_by_snapshot(cluster, load, three, TODAY)
            commands(cluster, TODAY, old, leader=one, follower=three)
            commands(cluster, old, TODAY, leader=three, follower=one)
            restart_by_snapshot(cluster, load, two, old)
            builds = {m["id"]: (m["version"], m["build"]) for m in three.call("members")["members"]}
            assert builds["node-1"][0] == "0.11.0", builds
            assert builds["node-1"][1] != build_id(), builds
            assert builds["node-3"] == (nefia.__version__, build_id()), builds
            restart_by_snapshot(cluster, load, two, TODAY)
            cluster.lead_with(one)
            assert serving(cluster).status()["feature_level"] == OLDEST_LEVEL
            assert one.stop() == 0
            load.goes_on()
            start_as(TODAY, one)
            until(lambda: serving(cluster).status()["feature_level"] == FEATURES, "the level rises")
            load.goes_on()
        cluster.wait_equal()
        for daemon in cluster.daemons:
            load.check(daemon)
        data.check_requests(serving(cluster), {"requests": load.answered})
        assert run(TODAY, one, "cluster", "members", "-o", "wide").count(build_id()) == 3
        check_logs(cluster)
        rollback_is_refused(cluster, old)
    print(f"{len(load.answered)} changes, none lost; longest wait {load.longest_silence:.1f} s")


def restart_by_snapshot(cluster, load, follower, release):
    """Restart a follower as `release`, so far behind that it needs the leader's snapshot."""
    assert follower.stop() == 0
    load.goes_on()
    leader = cluster.wait_leader()
    [third] = set(cluster.daemons) - {leader, follower}
    third.call("snapshot")  # Otherwise the follower could copy the entries from there.
    index = leader.call("snapshot")["index"]
    start_as(release, follower)
    until(lambda: follower.status()["applied_index"] > index, f"{follower.node_id} catches up")
    assert newest_in(follower.state_dir / "cluster").name.endswith(f"-{index}")
    serving(cluster)
    with load.paused():
        cluster.wait_equal()


def commands(cluster, release, other, *, leader, follower):
    """Use one release's command with a leader of the other, directly and through a follower."""
    cluster.lead_with(leader)
    serving(cluster)
    for daemon in (leader, follower):
        push = "queue push 1 --queue commands --priority -1"  # The load's claims pass it over.
        task = run(release, daemon, *push.split())
        claim = "queue claim --worker w --queue commands -o json"
        token = json.loads(run(release, daemon, *claim.split()))["task"]["token"]
        run(release, daemon, "queue", "ack", task, "--token", str(token))
    for words in (
        "cluster status",
        "cluster status -o wide",
        "cluster members -o wide",
        "cluster history",
        "cluster why",
        "service list",
        "queue stats",
        "queue list --queue commands",
        "session open --host web-1",
        "session list",
        f"cluster drain {follower.node_id}",
        f"cluster resume {follower.node_id}",
    ):
        assert run(release, leader, *words.split()), words
    saved = str(leader.state_dir / "saved.snapshot")
    run(release, leader, "snapshot", "save", saved)
    for client in (release, other):
        run(client, leader, "snapshot", "inspect", saved)


def rollback_is_refused(cluster, old):
    """Once the level has risen, the release calls the data newer, and leaves them usable."""
    follower = next(iter(set(cluster.daemons) - {serving(cluster)}))
    assert follower.stop() == 0
    run(old, follower, "daemon", status=EXIT_CODES["newer_format"])
    start_as(TODAY, follower)
    serving(cluster)
    cluster.wait_equal()


@from_previous
def test_a_corrupt_snapshot_is_repaired_in_a_cluster_of_two_versions(old, tmp_path):
    with running(old, tmp_path) as cluster:
        one, _, three = cluster.form().daemons
        cluster.lead_with(one)
        with Load(cluster) as load:
            load.goes_on(100)
            three.call("snapshot")
            load.goes_on()
            assert three.stop() == 0
            for path in snapshots_of(three):
                flip_bit(path / "data", 100)
            start_as(TODAY, three)
            until(lambda: three.status()["healthy"], "the snapshot is repaired")
            load.goes_on()
        cluster.wait_equal()
        for daemon in cluster.daemons:
            load.check(daemon)
        assert "snapshot_missing" in three.log_text


@contextmanager
def own_guard(daemon, release):
    """Run the guard as nefia-guard.service does: as a process that outlives the daemon."""
    with daemon.log.open("ab") as log:
        earlier = daemon.log_text.count("guard_ready")
        process = subprocess.Popen(daemon.argv_of(release, "guard"), stdout=log, stderr=log)
    try:
        # The socket's file shows nothing, since an earlier guard leaves it behind.
        until(lambda: daemon.log_text.count("guard_ready") > earlier, "the guard listens")
        yield
    finally:
        process.terminate()
        process.wait()


@from_previous
def test_an_old_guard_is_named_as_the_cause_and_a_restart_cures_it(old, tmp_path):
    with running(old, tmp_path, size=1) as cluster:
        [node] = cluster.daemons
        with own_guard(node, old):
            serving(cluster.form())
            assert node.stop() == 0
            start_as(TODAY, node)
            if PREVIOUS_GUARD_VERSION == ipc.VERSION:
                serving(cluster)
            else:
                until(lambda: "the guard speaks version" in node.log_text, "the daemon says why")
                assert "systemctl restart nefia-guard" in node.log_text
        serving(cluster)
        assert node.stop() == 0
        with own_guard(node, TODAY):  # The package stops both units, and starts both.
            start_as(TODAY, node)
            serving(cluster)
            assert node.stop() == 0


@pytest.mark.parametrize("old", [FIRST, RELEASES[2], RELEASES[-2]])
def test_an_older_release_is_refused_and_nothing_is_lost(old, tmp_path):
    def start_configured_for(release, daemon):
        daemon.configure(services=DECLARED if release is TODAY else SERVICES)
        start_as(release, daemon)

    with running(old, tmp_path) as cluster:
        one, two, three = cluster.form().daemons
        cluster.lead_with(one)
        with Load(cluster) as load:
            load.goes_on(100)
            two.call("snapshot")
            load.goes_on(100)
            refusal = run(TODAY, three, "config", "check", status=EXIT_CODES["newer_format"])
            assert "one release at a time" in refusal
            three.kill()
            invalid = EXIT_CODES["invalid_configuration"]
            assert "accept_local_data" in run(TODAY, three, "config", "check", status=invalid)
            three.configure(services=DECLARED)
            run(TODAY, three, "config", "check")
            start_configured_for(TODAY, three)
            refuse_each_other(old=one, new=three)
            run(TODAY, three, "config", "check")  # A reload runs it.
            index = three.status()["last_index"]
            load.goes_on(300)
            assert three.status()["last_index"] == index
            assert three.stop() == 0
            if old == FIRST:
                undo_migration(three)
            start_configured_for(old, three)
            until(lambda: three.status()["last_index"] > index, "it follows its old leader again")
            three.kill()
            start_configured_for(TODAY, three)
            load.goes_on()
            one.kill()
            two.kill()
            start_configured_for(old, one)
            start_configured_for(TODAY, two)
            load.goes_on()
            refuse_each_other(old=one, new=two)
            assert one.status()["leader_id"] is None
            assert one.stop() == 0
            start_configured_for(TODAY, one)
            until(lambda: serving(cluster).status()["feature_level"] == FEATURES, "the level rises")
            load.goes_on()
        cluster.wait_equal()
        for daemon in cluster.daemons:
            load.check(daemon)
        data.check_requests(serving(cluster), {"requests": load.answered})
        # An old node may forward a call, on a connection whose purpose no longer exists.
        check_logs(cluster, tolerated="in_ validator with options ('raft'")


def undo_migration(daemon):
    """Undo a migration as docs/reference/older-releases.md says."""
    data_dir = daemon.state_dir / "cluster"
    shutil.rmtree(data_dir / "raft.db")
    (data_dir / "identity").unlink()
    for path in [*(data_dir / "format3").iterdir()]:
        path.rename(data_dir / path.name)


def refuse_each_other(*, old, new):
    said = "one release at a time"
    until(lambda: said in new.log_text, "the log says why")
    until(lambda: said in old.log_text or "protocol versions" in old.log_text, "both say why")
    assert said in run(TODAY, new, "cluster", "why")


def test_a_migration_that_is_killed_at_any_step_loses_nothing(tmp_path):
    data.unpack(FIRST, tmp_path)
    saved, node = data.machine_of(FIXTURES / FIRST / "saved.snapshot"), "node-2"
    for step in count():
        data_dir = shutil.copytree(tmp_path / node / "cluster", tmp_path / "copy")
        process = get_context("fork").Process(target=migrate_until, args=(step, data_dir))
        process.start()
        process.join()
        if process.exitcode == 0:
            break
        assert process.exitcode == -signal.SIGKILL
        trio.run(reopen, data_dir)
        machine = data.replay(data.machine_of(newest_in(data_dir)), data.stored_in(data_dir).tail)
        assert data.records_of(machine) == data.records_of(saved), step
        shutil.rmtree(data_dir)
    assert step, "the migration was never killed"


def migrate_until(step, data_dir):
    with crash_at(step, lambda: os.kill(os.getpid(), signal.SIGKILL)):
        migrate_if_needed(data_dir, None)


async def reopen(data_dir):
    await (await open_store(data_dir, None)).close()


@needs_wireguard
@from_each_release
def test_a_setup_that_relies_on_the_release_works_as_before(old, tmp_path):
    with Site(tmp_path, namespaces(release=old), count=1) as site:
        hub = SetUpHub(site, SETUPS[old])
        hub.check()
        with faults.stop(hub.machine):
            hub.machine.release = TODAY
        hub.check()


@pytest.mark.parametrize("release", RELEASES)
def test_a_replay_of_random_entries_makes_the_same_state_as_in_the_release(release):
    assert data.check_stories(stories_of(release, REPLAYED_SEEDS), data.batch_byte(release))

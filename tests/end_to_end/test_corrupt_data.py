"""Real daemons on corrupt or foreign data directories: each error message, and the remedy."""

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from nefia.storage.wal.format import BLOCK_BYTES
from nefia.storage.wal.log_files import DIRECTORY
from nefia.storage.wal.stable_store import IDENTITY_FILE, NAMES
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon

pytestmark = pytest.mark.realtime


def newest_segment(log: Path) -> Path:
    return max(log.glob("*.log"))


def corrupt_entry(log: Path) -> None:
    """Flip a bit in the first frame."""
    with newest_segment(log).open("r+b") as file:
        file.seek(BLOCK_BYTES + 200)
        byte = file.read(1)[0]
        file.seek(BLOCK_BYTES + 200)
        file.write(bytes([byte ^ 1]))


def newer_format(log: Path) -> None:
    for name in NAMES:
        data = (log / name).read_bytes()
        (log / name).write_bytes(data.replace(b"nefia state 4", b"nefia state 9", 1))


def lose_all_names(log: Path) -> None:
    shutil.rmtree(log)
    log.with_name(IDENTITY_FILE).unlink()


def corrupt_format3(log: Path) -> None:
    lose_all_names(log)
    log.write_bytes(b"a database")


REPAIRED: dict[str, Callable[[Path], None]] = {
    "cut": lambda log: os.truncate(newest_segment(log), 5000),
    "missing segment": lambda log: newest_segment(log).unlink(),
    "damaged entry": corrupt_entry,
    "missing": shutil.rmtree,
}
REFUSED: dict[str, tuple[Callable[[Path], None], int, str]] = {
    "whose?": (lose_all_names, 1, "so is the identity file"),
    "newer format": (newer_format, 5, "newer_format"),
    "corrupt format 3": (corrupt_format3, 1, "not an LMDB data file"),
}
"""Each case is (change to the log, the daemon's exit code, its message)."""


def refused_start(daemon: Daemon) -> subprocess.CompletedProcess[str]:
    """Start a daemon that must exit by itself, without a signal or a traceback."""
    done = daemon.cli("daemon")
    assert done.returncode > 0, "a signal killed it"
    assert "Traceback" not in done.stderr
    assert "Nothing was changed" in done.stderr
    return done


def put_back(sound: Path, log: Path) -> None:
    if log.is_file():
        log.unlink()
    shutil.rmtree(log, ignore_errors=True)
    shutil.copytree(sound, log)
    shutil.copy(sound.with_name(IDENTITY_FILE), log.with_name(IDENTITY_FILE))


def test_a_log_that_cannot_be_this_nodes_is_refused(workdir: Path) -> None:
    with new_cluster(workdir, raft=PATIENT) as cluster:
        cluster.form()
        leader, follower, _ = cluster.daemons
        leader.call("queue_push", payload=1)
        cluster.wait_equal()

        assert "data_in_use" in refused_start(follower).stderr, "it runs already"
        stranger = Daemon(workdir / "other", "node-9", follower.address)
        follower.kill()
        log = follower.state_dir / "cluster" / DIRECTORY
        shutil.copytree(follower.state_dir / "cluster", stranger.state_dir / "cluster")
        foreign = refused_start(stranger)
        assert foreign.returncode == 5
        assert "belongs to node node-2, and this node is node-9" in foreign.stderr

        sound = workdir / "sound"
        shutil.copytree(log, sound)
        shutil.copy(log.with_name(IDENTITY_FILE), sound.with_name(IDENTITY_FILE))
        for name, (corrupt_with, code, sentence) in REFUSED.items():
            put_back(sound, log)
            corrupt_with(log)
            refused = refused_start(follower)
            assert refused.returncode == code, (name, refused.stderr)
            assert sentence in refused.stderr, (name, refused.stderr)
            if code == 1:
                assert "remove-peer" in refused.stderr, name

        # Follow the message and docs/operate/members.md: remove, empty, start, add.
        leader = cluster.wait_leader()
        removed = leader.cli("cluster", "remove-peer", "node-2", "--reason", "damaged disk")
        assert removed.returncode == 0, removed.stderr
        shutil.rmtree(follower.state_dir / "cluster")
        follower.start()
        follower.wait_ready()
        added = leader.cli("cluster", "add-peer", "node-2", "--addr", follower.address)
        assert added.returncode == 0, added.stderr
        cluster.wait_healthy()
        cluster.wait_equal()


def test_a_corrupt_log_is_repaired_automatically(workdir: Path) -> None:
    with new_cluster(workdir, raft={"trailing_logs": 1, "snapshot_retain": 1}) as cluster:
        cluster.form()
        follower = cluster.daemons[1]
        for number, corrupt_with in enumerate(REPAIRED.values()):
            for _ in range(10):
                cluster.wait_leader().call("queue_push", payload=number)
            cluster.wait_equal()
            follower.kill()
            corrupt_with(follower.state_dir / "cluster" / DIRECTORY)
            follower.start()
            follower.wait_ready()
            cluster.wait_healthy()
            cluster.wait_equal()
        assert len(all_tasks(follower)) == 10 * len(REPAIRED)

        follower.call("snapshot")
        # The next write deletes the log before a snapshot.
        cluster.wait_healthy().call("queue_push", payload="more")
        cluster.wait_equal()
        follower.kill()
        (data,) = (follower.state_dir / "cluster" / "snapshots").glob("*/data")
        data.write_bytes(data.read_bytes()[:-1] + b"?")
        follower.start()
        follower.wait_ready()
        cluster.wait_healthy()
        cluster.wait_equal()
        assert len(all_tasks(follower)) == 10 * len(REPAIRED) + 1

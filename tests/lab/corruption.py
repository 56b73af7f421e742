"""Finds and corrupts a stopped daemon's files, and checks what has survived."""

import os
from pathlib import Path

from nefia.storage.wal.format import SECTOR_BYTES
from nefia.storage.wal.log_files import DIRECTORY
from tests.lab.cluster import Cluster, all_tasks
from tests.lab.daemon import Daemon


def log_of(daemon: Daemon) -> Path:
    return daemon.state_dir / "cluster" / DIRECTORY


def snapshots_of(daemon: Daemon) -> list[Path]:
    """Return the node's snapshot directories, newest first."""
    found = (daemon.state_dir / "cluster/snapshots").glob("[0-9]*")
    return sorted(found, key=lambda path: -int(path.name.partition("-")[2]))


def flip_bit(path: Path, offset: int) -> None:
    with path.open("r+b") as file:
        byte = os.pread(file.fileno(), 1, offset)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 4]), offset)


def zero_sector(segment: Path, offset: int) -> None:
    """Zero a sector. In the newest write, this looks like a write that never happened."""
    with segment.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(SECTOR_BYTES), offset - offset % SECTOR_BYTES)


def assert_all_have(cluster: Cluster, task_ids: set[str]) -> None:
    for daemon in cluster.daemons:
        missing = task_ids - {task["id"] for task in all_tasks(daemon)}
        assert not missing, f"{daemon.node_id} lacks {len(missing)} of {len(task_ids)} tasks"

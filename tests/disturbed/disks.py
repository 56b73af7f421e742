"""Block devices that can stall, as shared storage does.

A node has ext4 on a loop device, whose image lies on a second file system. While that one is
frozen, the device accepts writes and completes none. Freezing the node's own file system would be
another fault, in which even submitting a write blocks.

Both are mounted only on the node's host, and disappear with it.
"""

import mmap
import os
import subprocess
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.lab.hosts import Host
from tests.lab.machines.namespace import NamespaceMachine

BLOCK_BYTES = 4096
MOUNT = """
mkdir -p "$2"
truncate --size "$3" "$1"
mkfs.ext4 -q -b 4096 -N 1024 -J size=16 -E lazy_itable_init=0,lazy_journal_init=0 "$1"
mount -o loop "$1" "$2"
chmod 700 "$2"
"""
FREEZE = """
trap '' HUP INT PIPE TERM
fsfreeze --freeze "$1" || exit
echo frozen
read -t "$2"
fsfreeze --unfreeze "$1"
"""
"""This thaws when its input ends or the time is up, so also if its parent is killed."""


class Disk:
    """A new file system at `directory` on `host`."""

    def __init__(self, host: Host, directory: Path) -> None:
        self._host, self._storage = host, directory.with_suffix(".storage")
        self.directory = Path(f"/proc/{host.pid}/root{directory}")
        """The directory as this process reaches it."""
        self._mount(directory.with_suffix(".img"), self._storage, "3G")
        self._mount(self._storage / "disk.img", directory, "2G")
        self.time_write()  # Later writes allocate nothing, and so leave the journal alone.

    def _mount(self, image: Path, directory: Path, size: str) -> None:
        self._host.run("sh", "-ec", MOUNT, "sh", str(image), str(directory), size)

    def time_write(self) -> float:
        """Write a block durably, and return the seconds that it took."""
        began = time.monotonic()
        fd = os.open(self.directory / "probe", os.O_WRONLY | os.O_CREAT | os.O_DSYNC | os.O_DIRECT)
        try:
            os.write(fd, mmap.mmap(-1, BLOCK_BYTES))
        finally:
            os.close(fd)
        return time.monotonic() - began

    def freeze(self, seconds: float) -> subprocess.Popen[bytes]:
        # It stays out of the host's network and our session, whose processes are killed together.
        argv = ("nsenter", f"--target={self._host.pid}", "--mount", "bash", "-c", FREEZE, "bash")
        return subprocess.Popen(
            (*argv, str(self._storage), f"{seconds:.3f}"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )


class MachineWithDisk(NamespaceMachine):
    """Its state directory is on a `disk`, which is new at each boot."""

    def start_system(self, power: ExitStack) -> None:
        super().start_system(power)
        self.disk = Disk(self.host, self.state_dir)

    @property
    def socket(self) -> Path:
        return self.disk.directory / "admin.sock"


def stall(disks: Sequence[Disk], seconds: float) -> float:
    """Stall the disks together. Return the shortest time for which a write to one of them hung."""
    with ThreadPoolExecutor(len(disks)) as threads, ExitStack() as stack:
        freezers = [stack.enter_context(disk.freeze(seconds)) for disk in disks]
        for freezer in freezers:
            assert freezer.stdout.readline() == b"frozen\n"
        writes = threads.map(Disk.time_write, disks)
        time.sleep(seconds)
        for freezer in freezers:
            freezer.stdin.close()
    return min(writes)

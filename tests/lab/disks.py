"""Disks that are small, hung or frozen."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.lab.daemon import Daemon
from tests.waiting import until


@contextmanager
def frozen(directory):
    subprocess.run(["fsfreeze", "--freeze", directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", directory], check=True)


FILE_SYSTEM_MIB = 40
SLOW = ("pwrite64,fdatasync,fsync:delay_enter=30000000",)
"""All writes take 30 s, or until strace exits."""
needs_strace = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("strace") is None,
    reason="needs root and strace, to delay another process's system calls",
)
needs_mount = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount a file system")


@contextmanager
def small_disk(directory: Path, mib: int = FILE_SYSTEM_MIB) -> Iterator[None]:
    """Temporarily mount a small ext4 file system from an image file."""
    image = directory.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(mib << 20)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(image)], check=True)
    mounted = subprocess.run(
        ["mount", "-o", "loop", str(image), str(directory)], capture_output=True, text=True
    )
    if mounted.returncode:
        pytest.skip(f"cannot mount here: {mounted.stderr.strip()}")
    directory.chmod(0o700)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


@contextmanager
def hung_disk(daemon: Daemon, *faults: str) -> Iterator[None]:
    """Inject `faults` into the writes that the daemon starts within this context."""
    injected = [option for fault in faults for option in ("-e", f"inject={fault}")]
    command = ["strace", "-f", "-qq", "-o", os.devnull, *injected, "-p", str(daemon.pid)]
    tracer = subprocess.Popen(command)
    try:
        until(lambda: _is_traced(daemon), "strace is attached")
        yield
    finally:
        tracer.terminate()
        tracer.wait()


def _is_traced(daemon: Daemon) -> bool:
    """Return whether all its threads are traced, since any of them may be the one that syncs."""
    statuses = [path.read_text() for path in Path(f"/proc/{daemon.pid}/task").glob("*/status")]
    return bool(statuses) and not any("TracerPid:\t0\n" in status for status in statuses)

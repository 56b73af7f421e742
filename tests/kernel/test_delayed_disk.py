"""A device that delays each request, under ext4, whose direct I/O blocks more before Linux 6.5."""

import subprocess
from contextlib import ExitStack, contextmanager

from tests.end_to_end.test_stalled_disks import outlast
from tests.kernel.unit_hub import needs_guest

pytestmark = needs_guest

NAME = "delayed"
SECTORS = 256 * 2048
STALL_SECONDS = 15
"""More than twice the heartbeat timeout of a daemon in the guest."""


def run(*argv):
    return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def dmsetup(*arguments):
    run("dmsetup", "--noudevsync", *arguments)


def table(device, seconds):
    return "--table", f"0 {SECTORS} delay {device} 0 {seconds * 1000}"


def delay(device, seconds):
    """Change the delay. That also releases the requests that are waiting."""
    dmsetup("reload", NAME, *table(device, seconds))
    dmsetup("resume", "--nolockfs", NAME)


def test_a_stalled_device_causes_no_failover(tmp_path):
    image, directory = tmp_path / "image", tmp_path / "disk"

    @contextmanager
    def stalled():
        delay(device, 2 * STALL_SECONDS)
        try:
            yield
        finally:
            delay(device, 0)

    with ExitStack() as stack:
        run("modprobe", "--all", "loop", "dm-delay")
        run("truncate", f"--size={SECTORS * 512}", image)
        device = run("losetup", "--find", "--show", image)
        stack.callback(run, "losetup", "--detach", device)
        run("mkfs.ext4", "-q", "-b", "4096", device)
        dmsetup("create", NAME, *table(device, 0))
        stack.callback(dmsetup, "remove", "--deferred", NAME)
        dmsetup("mknodes", NAME)
        run("mount", "--mkdir", f"/dev/mapper/{NAME}", directory)
        stack.callback(run, "umount", "--lazy", directory)
        outlast(directory, stalled, STALL_SECONDS)

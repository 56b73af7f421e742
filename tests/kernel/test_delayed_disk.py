"""A device that delays each request, under ext4, whose direct I/O blocks more before Linux 6.5."""

import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest
import trio

from nefia.raft.effects import Write
from nefia.storage.file_store import open_store
from nefia.storage.interface import Mark
from tests.end_to_end.stalled_disks import outlast
from tests.kernel.unit_machine import needs_guest
from tests.storage.logs import marked
from tests.waiting import eventually

pytestmark = [needs_guest, pytest.mark.realtime]

SECTORS = 256 * 2048
STALL_SECONDS = 15
"""More than twice the heartbeat timeout of a daemon in the guest."""
DELAY_SECONDS = 2 * STALL_SECONDS


def run(*argv):
    return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def dmsetup(*arguments):
    run("dmsetup", "--noudevsync", *arguments)


class Disk:
    """A file system at `directory`, until `stack` is closed."""

    def __init__(self, parent, stack):
        image, self.directory = parent / "image", parent / "disk"
        self._name = parent.name  # An earlier test's device may still be in use.
        run("modprobe", "--all", "loop", "dm-delay")
        run("truncate", f"--size={SECTORS * 512}", image)
        self._device = run("losetup", "--find", "--show", image)
        stack.callback(run, "losetup", "--detach", self._device)
        run("mkfs.ext4", "-q", "-b", "4096", self._device)
        dmsetup("create", self._name, *self._table(0))
        stack.callback(dmsetup, "remove", "--deferred", self._name)
        dmsetup("mknodes", self._name)
        run("mount", "--mkdir", f"/dev/mapper/{self._name}", self.directory)
        stack.callback(run, "umount", "--lazy", self.directory)

    @contextmanager
    def stalled(self):
        self._delay(DELAY_SECONDS)
        try:
            yield
        finally:
            self._delay(0)

    def _delay(self, seconds):
        """Change the delay. That also releases the requests that are waiting."""
        dmsetup("reload", self._name, *self._table(seconds))
        dmsetup("resume", "--nolockfs", self._name)

    def _table(self, seconds):
        return "--table", f"0 {SECTORS} delay {self._device} 0 {seconds * 1000}"


@pytest.fixture
def disk(tmp_path):
    with ExitStack() as stack:
        yield Disk(tmp_path, stack)


async def test_the_event_loop_runs_while_an_append_waits(disk):
    store, ended = await open_store(disk.directory / "cluster", "node-1"), []
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        with disk.stalled():
            began = time.monotonic()
            store.begin_write(Write(1, entries=(marked(1),)), ended.append)
            for index in range(1, 21):
                store.mark_committed(Mark(index, 1))
                await trio.sleep(0.1)
            assert time.monotonic() - began < STALL_SECONDS
            assert not ended
        await eventually(lambda: ended == [None])
        nursery.cancel_scope.cancel()
    await store.close()


def test_a_stalled_device_causes_no_failover(disk):
    outlast(disk.directory, disk.stalled, STALL_SECONDS)

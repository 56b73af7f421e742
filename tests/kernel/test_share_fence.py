"""The share fence before a real NFS server. Each step of a discard is also removed once.

The test plays the daemon, and writes the successor's data on the server itself. The gate's own
steps need no NFS, and are in tests/guard/test_share_gate.py.
"""

import os
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from nefia.base import procfs
from nefia.guard.ipc import Share
from nefia.guard.share_fence.protocol import Answer, Hold, Leave, Probe, Release, Seen
from tests.guard.fence_driver import LEASE_SECONDS, Fence, view
from tests.kernel.unit_machine import needs_guest
from tests.lab import nfs, pending_writes
from tests.lab.hosts import Host, Switch
from tests.lab.pending_writes import FIRST, NAMES, NEW, OLD
from tests.waiting import until

pytestmark = [needs_guest, pytest.mark.realtime]

NAS = Share("/run/nas", "/run/nas")
OWN_TENURE = view(1, tenure=1)
OTHER_TENURE = view(2, tenure=2)
RETRANSMIT_SECONDS = 30
"""TCP has repeated its last segment by then, after a cut of these tests' length."""
PAUSE_SECONDS = 10
"""What the manual says that other programs wait, once the node has heard of its successor."""
DROP_ALL = "table bridge cut { chain forward { type filter hook forward priority 0; drop; }; }"


class Rig:
    """A client with a fence, and a server."""

    def __init__(self, stack, directory, address="192.0.2.9", options="vers=4.2"):
        self._stack = stack
        self._log = directory / "fence.log"
        self.switch = stack.enter_context(Switch())
        host = stack.enter_context(Host())
        prefix = 64 if ":" in address else 24
        self.switch.plug_in(host, f"{address}/{prefix}")
        self.server = stack.enter_context(nfs.NfsServer(host, address))
        self.client = stack.enter_context(Host())
        stack.callback(nfs.let_go, self.client)
        stack.callback(self.heal)
        stack.callback(lambda: print(self._log.read_text() if self._log.exists() else ""))
        self.switch.plug_in(self.client, f"{address[:-1]}1/{prefix}")
        self.files = self.server.files / "nas"
        self.write_all(FIRST)
        self.server.mount(self.client, NAS.mount_point, options)

    def start_fence(self, change="", prefix=()):
        self.fence = Fence(self.client, self._log, change, prefix)
        self._stack.callback(lambda fence=self.fence: fence.socket.close())

    def write_all(self, data):
        for name in NAMES:
            (self.files / name).touch()
            with (self.files / name).open("r+b") as file:  # A database writes in place.
                file.write(data)

    def cut(self):
        self.switch.run("nft", DROP_ALL)

    def heal(self):
        self.switch.run("nft", "flush", "ruleset")

    def lose_lease_with_pending_writes(self, *, is_held=True):
        """The writes come just after the cut, while the gate is still open."""
        with self.fence.leading(OWN_TENURE):
            if is_held:
                assert self.fence.ask(lambda seq: Hold(seq, NAS)) == Answer(1)
            program = ("setsid", sys.executable, "-I", "-S", pending_writes.__file__)
            self.writer = self.client.start(*program, NAS.directory)
            assert self.writer.stdout.readline() == "ready\n"
            self.cut()
            print(file=self.writer.stdin, flush=True)
            assert self.writer.stdout.readline() == "written\n"
        os.killpg(self.writer.pid, signal.SIGKILL)
        time.sleep(1.5 * LEASE_SECONDS)

    def writers(self):
        processes = procfs.all_processes()
        return [it for it in processes if it.session == self.writer.pid and not it.has_ended]

    def successor_takes_over(self):
        self.write_all(NEW)
        self.fence.send(Seen(OTHER_TENURE))
        self.fence.await_status(lambda status: not status.held or status.failure)

    def damaged(self):
        """Return the files that are no longer the successor's, once all has arrived."""
        self.heal()
        self.client.run("sync", "-f", NAS.directory, check=False)
        time.sleep(RETRANSMIT_SECONDS)
        paths = (self.files / name for name in NAMES)
        return [it.name for it in paths if not (it.exists() and it.read_bytes() == NEW)]

    def has_gate(self):
        return "nefia_shares" in self.client.run("nft", "list", "tables")

    def unsyncable(self):
        """Return the files whose next fsync fails."""
        script = 'for name; do sync "$0/$name" 2> /dev/null || echo "$name"; done'
        return self.client.run("sh", "-c", script, NAS.directory, *NAMES).split()


@contextmanager
def rig_with(directory, **options):
    with ExitStack() as stack:
        yield Rig(stack, directory, **options)


@pytest.fixture
def rig(tmp_path):
    with rig_with(tmp_path) as made:
        yield made


@pytest.mark.parametrize(
    ("address", "options"),
    [
        ("192.0.2.9", "vers=4.2"),
        ("192.0.2.9", "vers=3,nolock"),
        ("192.0.2.9", "vers=4.0"),
        ("2001:db8::9", "vers=4.2,nconnect=4"),
    ],
)
def test_no_pending_write_arrives_after_a_successor(tmp_path, address, options):
    with rig_with(tmp_path, address=address, options=options) as rig:
        rig.start_fence()
        rig.lose_lease_with_pending_writes()
        assert rig.writers(), "some of them hang in close()"
        rig.successor_takes_over()

        assert rig.fence.status.failure == ""
        assert not rig.writers()
        assert not rig.has_gate()
        assert rig.damaged() == []
        assert rig.unsyncable() == []


def test_without_the_fence_they_overwrite_the_successor(rig):
    rig.start_fence()
    rig.lose_lease_with_pending_writes(is_held=False)
    rig.write_all(NEW)
    assert rig.damaged()


@pytest.mark.parametrize("step", ["empty_cache", "empty_sockets"])
def test_without_a_step_of_the_discard_they_do_too(rig, step):
    rig.start_fence(f"discard.{step} = lambda *_: None")
    rig.lose_lease_with_pending_writes()
    rig.successor_takes_over()
    assert rig.damaged()


def test_one_forced_unmount_is_not_enough(rig):
    rig.start_fence("discard.empty_cache = discard.OpenShare.fail_requests")
    rig.lose_lease_with_pending_writes()
    rig.successor_takes_over()
    assert rig.writers() or rig.damaged()


def test_without_dropping_the_caches_the_next_fsync_fails(rig):
    rig.start_fence("discard.forget_failures = lambda: None")
    rig.lose_lease_with_pending_writes()
    rig.successor_takes_over()
    assert rig.damaged() == []
    assert rig.unsyncable()


def test_the_gate_holds_while_the_node_knows_nothing(rig):
    """The cable is back, and a firewall is reloaded, long before the daemon has heard a member."""
    rig.start_fence()
    rig.lose_lease_with_pending_writes()
    rig.write_all(NEW)
    rig.heal()
    with rig.fence.leading(OTHER_TENURE):  # It even leads again, after the other node.
        rig.client.run("nft", "flush", "ruleset")
        rig.fence.await_status(lambda status: not status.held)
    assert rig.damaged() == []


def test_nothing_is_discarded_if_no_other_node_has_led(rig):
    rig.start_fence()
    rig.lose_lease_with_pending_writes()
    rig.heal()
    rig.fence.send(Seen(view(2, tenure=1)))
    with rig.fence.leading(view(3, tenure=1)):
        until(lambda: not rig.writers(), "the killed processes have ended")
        rig.client.run("sync", "-f", NAS.directory)
        assert rig.fence.ask(lambda seq: Release(seq, NAS)) == Answer(2)

    for name in ("mapped", "buffered", "synced", "closed"):
        assert (rig.files / name).read_bytes() == OLD
    assert not rig.has_gate()
    rig.client.run("umount", NAS.mount_point)


@pytest.mark.parametrize("why", ["patience", "leave", "sigterm"])
def test_it_leaves_no_gate_although_it_learns_nothing(rig, why):
    rig.start_fence("fence.PATIENCE_SECONDS = 8" if why == "patience" else "")
    rig.lose_lease_with_pending_writes()
    rig.write_all(NEW)
    if why == "leave":
        rig.fence.send(Leave())
    rig.fence.socket.close()
    if why == "sigterm":
        os.kill(rig.fence.pid, signal.SIGTERM)

    until(lambda: not procfs.still_runs(rig.fence.pid), "the fence exits")
    assert not rig.has_gate()
    assert rig.damaged() == []


SYNCS = ("sh", "-c", "exec dd of=/run/mine/diary conv=fsync status=none")
EXITS = ("sh", "-c", 'exec > /run/mine/diary; read -r line; echo "$line"')
"""It hangs in its exit, which closes the file, as a killed service does."""


@pytest.mark.parametrize(
    ("directory", "program"), [("other", SYNCS), ("nas", SYNCS), ("nas", EXITS)]
)
def test_a_program_on_another_mount_only_pauses(rig, directory, program):
    rig.server.mount(rig.client, "/run/mine", "vers=4.2,nosharecache", directory)
    rig.start_fence()
    diary = rig.client.start(*program)
    until((rig.server.files / directory / "diary").exists, "the program has its file")
    rig.lose_lease_with_pending_writes()
    diary.stdin.write("a line\n")
    diary.stdin.close()
    rig.heal()
    time.sleep(3)
    assert diary.poll() is None

    began = time.monotonic()
    rig.successor_takes_over()
    assert diary.wait() == 0
    print(f"It has waited {time.monotonic() - began:.1f} s after the news.")
    assert time.monotonic() - began < PAUSE_SECONDS
    assert (rig.server.files / directory / "diary").read_text() == "a line\n"


def test_a_fence_that_could_not_discard_makes_no_gate(rig):
    """The shipped container has NET_ADMIN, but not SYS_ADMIN."""
    rig.start_fence(prefix=("setpriv", "--bounding-set=-sys_admin"))
    with rig.fence.leading(OWN_TENURE):
        assert "CAP_SYS_ADMIN" in rig.fence.ask(lambda seq: Hold(seq, NAS)).unfit
    assert not rig.has_gate()


def test_a_probe_changes_nothing(rig):
    rig.start_fence()
    assert rig.fence.ask(lambda seq: Probe(seq, NAS)) == Answer(1)
    assert not rig.has_gate()
    rig.client.run("umount", NAS.mount_point)


SAMBA = """
mkdir /run/samba
for each in /var/lib/samba /var/cache/samba /var/log/samba; do mount -t tmpfs tmpfs $each; done
mkdir /var/lib/samba/private
printf '%s\\n' '[global]' 'map to guest = bad user' 'guest account = root' 'load printers = no' \\
    '[nas]' 'path = {path}' 'guest ok = yes' 'read only = no' > /run/smb.conf
smbd --daemon --configfile=/run/smb.conf > /run/smb.log 2>&1
"""


def test_cifs_is_exposed(rig):
    """That is why `nefia data accept` asks. A forced unmount discards nothing of it."""
    rig.client.run("umount", NAS.mount_point)
    rig.server.host.shell(SAMBA.format(path=Path(nfs.EXPORT, "nas")))
    until(lambda: ":445 " in rig.server.host.run("ss", "-ltn"), "Samba listens")
    rig.client.run("mount", "-t", "cifs", "-o", "guest", "//192.0.2.9/nas", NAS.mount_point)
    rig.start_fence()
    rig.lose_lease_with_pending_writes(is_held=False)
    rig.write_all(NEW)
    rig.client.run("timeout", "5", "umount", "-cf", NAS.mount_point, check=False)
    damaged = rig.damaged()
    print(f"CIFS has damaged: {damaged}")
    assert damaged


def test_the_next_fence_takes_over_from_a_killed_one(rig):
    rig.start_fence()
    rig.lose_lease_with_pending_writes()
    os.kill(rig.fence.pid, signal.SIGKILL)
    rig.write_all(NEW)
    time.sleep(3)  # Its table at `egress` has gone with it, so no packet may wait for ARP.
    rig.heal()
    rig.start_fence()
    rig.successor_takes_over()
    assert rig.fence.status.failure == ""
    assert rig.damaged() == []


def test_the_gate_stays_if_the_discard_fails(rig):
    rig.start_fence("discard.DISCARD_SECONDS = 2; discard.OpenShare.fail_requests = lambda _: None")
    rig.lose_lease_with_pending_writes()
    rig.successor_takes_over()
    assert "still has unwritten pages" in rig.fence.status.failure

    rig.heal()
    with rig.fence.leading(view(3, tenure=2)):
        time.sleep(RETRANSMIT_SECONDS)
    assert {(rig.files / name).read_bytes() for name in NAMES} == {NEW}

"""The guard syncs the shares of each service that ends. `guard_world` has the random schedules."""

import os

import pytest

from nefia.guard.effects import Census, MeasureSync, SendToDaemon, Spawn
from nefia.guard.ipc import Answered, Over, Share, Sync, Unsynced
from nefia.guard.plan import Plan, Run
from nefia.guard.state_machine import UNMOUNT_WAIT_SECONDS, TenureMachine
from nefia.guard.syncs import OUTPUT_NAME, STALL_SECONDS, STALLED
from nefia.linux import mounts
from tests.guard.guard_driver import guard, shell
from tests.guard.orders import SECRET, order
from tests.waiting import until

NAS = Share("/mnt/nas", "/mnt/nas")
DATABASE = Plan(main=("database",), shares=(NAS,))
VOLUME = Plan(after=(Run(("umount",)),), may_unmount=True)


class Scene:
    """A guard in a long tenure, whose services end as soon as they are told to."""

    def __init__(self, **plans: Plan) -> None:
        self.now = 0.0
        self.effects = []
        self.machine = TenureMachine(self.now, lambda: SECRET)
        self.machine.connect(self.now)
        self.machine.begin(self.now, 1, term=1, lease_end=100.0, stop_budget=0.5)
        for name, plan in plans.items():
            self.machine.start(self.now, 2, order(name, plan))
        self.pass_time(0)

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.machine.tick(self.now)
        for _ in range(5):
            self.machine.seen(self.now, Census())
        self.effects += self.machine.take()

    def stop(self) -> Spawn:
        """Stop the database, and return its sync."""
        self.machine.stop(self.now, 3, "database", "planned")
        self.pass_time(0)
        return self.syncs[-1]

    def end(self, command: Spawn, error: str = "") -> None:
        self.machine.done(self.now, command.number, failed=bool(error), detail=error)
        self.pass_time(0)

    def ask(self, seq: int) -> None:
        self.machine.sync(self.now, seq, NAS)
        self.pass_time(0)

    def of(self, kind):
        return [each for each in self.effects if isinstance(each, kind)]

    @property
    def syncs(self) -> list[Spawn]:
        return [each for each in self.of(Spawn) if each.service == OUTPUT_NAME]

    @property
    def said(self):
        return [each.message for each in self.of(SendToDaemon)]

    def has_run(self, program: str) -> bool:
        return any(each.argv == (program,) for each in self.of(Spawn))


def test_neither_a_restart_nor_the_next_tenure_waits_for_a_sync():
    scene = Scene(database=DATABASE)
    scene.stop()
    assert Answered(3, "") in scene.said

    scene.machine.end(scene.now, 4, "planned")
    scene.pass_time(0)
    assert Over(4) in scene.said


def test_a_sync_may_take_long_while_it_makes_progress():
    scene = Scene(database=DATABASE)
    sync = scene.stop()
    scene.ask(7)
    for backlog in range(30, 0, -1):
        scene.pass_time(1)
        scene.machine.measured(scene.now, sync.run, backlog)
    assert MeasureSync(sync.run, NAS.mount_point) in scene.effects
    assert Answered(7, STALLED) not in scene.said

    scene.end(sync)
    assert Answered(7, "") in scene.said


def test_a_sync_without_progress_fails_and_goes_on():
    scene = Scene(database=DATABASE)
    sync = scene.stop()
    scene.ask(7)
    for _ in range(int(STALL_SECONDS)):
        assert Answered(7, STALLED) not in scene.said
        scene.pass_time(1)
        scene.machine.measured(scene.now, sync.run, 5)
    assert Answered(7, STALLED) in scene.said

    scene.end(sync)
    scene.ask(8)
    assert Answered(8, "") in scene.said
    assert scene.syncs == [sync]


def test_the_daemon_hears_of_a_failure_before_the_sync_is_repeated():
    scene = Scene(database=DATABASE)
    scene.end(scene.stop(), "No space left on device")
    scene.ask(7)
    assert Answered(7, "No space left on device") in scene.said

    scene.ask(8)
    scene.end(scene.syncs[1])
    assert Answered(8, "") in scene.said


def test_the_next_daemon_hears_of_an_unfinished_sync():
    scene = Scene(database=DATABASE)
    scene.machine.disconnect(scene.now)
    scene.pass_time(0)
    scene.machine.connect(scene.now)
    scene.pass_time(0)
    assert Unsynced((NAS,)) in scene.said


def test_what_on_demote_writes_is_synced_too():
    scene = Scene(database=Plan(after=(Run(("on_demote",), is_hook=True),), shares=(NAS,)))
    scene.end(scene.stop())
    scene.end(next(each for each in scene.of(Spawn) if each.is_hook))
    scene.pass_time(1)
    assert len(scene.syncs) == 2


def test_the_sync_after_on_demote_hides_no_failure_of_the_first():
    scene = Scene(database=Plan(after=(Run(("on_demote",), is_hook=True),), shares=(NAS,)))
    scene.end(scene.stop(), "No space left on device")
    scene.end(next(each for each in scene.of(Spawn) if each.is_hook))
    scene.pass_time(1)
    scene.ask(7)
    assert Answered(7, "No space left on device") in scene.said


@pytest.mark.parametrize("hangs", [False, True])
def test_after_a_lost_lease_an_unmount_waits_briefly_for_the_sync(hangs):
    scene = Scene(volume=VOLUME, database=DATABASE)
    scene.machine.end(scene.now, 3, "the lease has ended", is_lapse=True)
    scene.pass_time(0)
    scene.pass_time(1)
    assert not scene.has_run("umount")

    if hangs:
        scene.pass_time(UNMOUNT_WAIT_SECONDS)
    else:
        scene.end(scene.syncs[0])
    assert scene.has_run("umount")


def test_a_real_guard_syncs_the_share_and_answers_meanwhile(tmp_path, monkeypatch):
    began, may_end = tmp_path / "began", tmp_path / "may-end"
    os.mkfifo(may_end)
    (tmp_path / "sync").write_text(f'#!/bin/sh\necho "$@" > {began}; cat {may_end}\n')
    (tmp_path / "sync").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    share = Share(str(tmp_path), str(tmp_path))
    with guard(tmp_path) as running:
        assert running.begin() == ""
        assert running.start(shell("exec sleep 600"), shares=(share,)) == ""
        assert running.stop("app") == ""
        assert until(lambda: began.exists() and began.read_text(), "a sync") == f"-f {tmp_path}\n"

        running.send(Sync(running.next_seq(), share))
        running.end()
        assert not running.has_sent(Answered, within=0)
        may_end.write_text("")
        assert running.receive(Answered).error == ""


def test_a_sync_without_its_directory_fails_only_while_the_share_is_mounted(tmp_path):
    gone = str(tmp_path / "gone")
    with guard(tmp_path) as running:
        running.send(Sync(running.next_seq(), Share("/", gone)))
        assert gone in running.receive(Answered).error
        running.send(Sync(running.next_seq(), Share(gone, gone)))
        assert running.receive(Answered).error == ""


def test_an_nfs_mounts_progress_is_what_its_own_server_has_written():
    statistics = (
        "device nas:/a mounted on /mnt/my\\040nas with fstype nfs4 statvers=1.1\n"
        "\tbytes:\t1 2 3 4 5 4096 7 8\n"
        "device nas:/b mounted on /mnt/other with fstype nfs4 statvers=1.1\n"
        "\tbytes:\t1 2 3 4 5 9999 7 8\n"
    )
    assert mounts._bytes_written_by_nfs("/mnt/my nas", statistics) == 4096
    assert mounts.backlog_of("/proc") >= 0

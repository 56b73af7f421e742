"""The services of two leaders never overlap, as measured from outside on real processes.

`nox -s release -- failovers` does the same many times.
"""

import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests import ROOT
from tests.end_to_end.failover_mutants import MUTANTS, Mutant, violation
from tests.end_to_end.failovers import KINDS, staged
from tests.lab import faults
from tests.lab.daemon import PATIENT
from tests.lab.disks import hung_disk, needs_strace
from tests.lab.hosts import needs_hosts
from tests.lab.patched import patched_tree, planted
from tests.lab.profiles import FAST_PROFILE
from tests.lab.recorder import overlaps_of
from tests.waiting import until

pytestmark = pytest.mark.realtime

SYNC_SECONDS = 2
WITHOUT_WAITING = "no wait for predecessors"
PLAIN = ("kill", "stutter", "sigterm", "transfer")
STUBBORN = ("kill_stubborn", "transfer_stubborn", "guard")
CUT = ("kill_no_udp", "cut", "cut_incoming", "cut_outgoing")


def exclusive(workdir: Path, names: Sequence[str]) -> None:
    with staged(workdir, KINDS[names[0]], {}) as scene:
        for name in names:
            assert scene.fail_over(KINDS[name]).gap > 0, name


def test_services_of_two_leaders_never_overlap(workdir: Path) -> None:
    exclusive(workdir, PLAIN)


def test_after_a_crash_the_successor_uses_the_proof(workdir: Path) -> None:
    """The timed wait is so long that the proof comes first, however busy the machine is."""
    long_wait = PATIENT | {"heartbeat_timeout": "10s", "election_timeout": "10s"}
    with staged(workdir, KINDS["kill"], long_wait) as scene:
        scene.fail_over(KINDS["kill"])
        assert any("tenure_proven_over" in each.log_text for each in scene.cluster.daemons)


def test_the_fast_profile_is_the_documented_one() -> None:
    text = (ROOT / "docs/operate/timeouts.md").read_text()
    assert all(f"{key}: {value}" in text for key, value in FAST_PROFILE.items())


def test_services_of_a_frozen_leader_overlap_no_others(workdir: Path) -> None:
    exclusive(workdir, ["freeze"])


def test_stubborn_services_of_two_leaders_never_overlap(workdir: Path) -> None:
    exclusive(workdir, STUBBORN)


@needs_strace
def test_a_hung_disk_causes_no_overlap(workdir: Path) -> None:
    exclusive(workdir, ["disk"])


@contextmanager
def slow_disks(workdir: Path, calls: str):
    """Each system call of a daemon then waits for strace, which lacks the daemon's priority. Beside
    another test's daemons, that can cost a lease."""
    with staged(workdir, KINDS["kill"], {}) as scene, ExitStack() as disks:
        leader, run = scene.settle()
        for daemon in scene.cluster.daemons:
            disks.enter_context(hung_disk(daemon, f"{calls}:delay_enter={SYNC_SECONDS}s"))
        yield scene, leader, run


@pytest.mark.alone
@needs_strace
def test_disks_that_are_all_slow_move_nothing(workdir: Path) -> None:
    with slow_disks(workdir, "pwrite64,fdatasync,fsync") as (scene, leader, first):
        for number in range(15):
            leader.call("queue_push", payload=number)
        assert [(run.key, run.lives_on) for run in scene.recorder.runs()] == [(first.key, True)]


@pytest.mark.alone
@needs_strace
def test_slow_disks_give_services_within_ten_syncs_and_two_election_timeouts(workdir: Path) -> None:
    # Each durable write has one pwrite. Delaying its fdatasync too would count it twice.
    with slow_disks(workdir, "pwrite64,fsync") as (scene, leader, _):
        leader.call("queue_push", payload="before")
        with faults.kill(leader) as killed_at:
            [new] = until(lambda: scene.recorder.runs()[1:], "the service runs again")
        print(f"The service ran again after {new.began - killed_at:.1f} s.")
        assert new.began - killed_at < 10 * SYNC_SECONDS + 2
        assert overlaps_of(scene.recorder.runs()) == ()


@pytest.mark.netns
@needs_hosts
def test_a_network_partition_causes_no_overlap(workdir: Path) -> None:
    exclusive(workdir, CUT)


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=MUTANTS)
def test_the_mutants_apply(mutant: Mutant) -> None:
    assert all(map(planted, (mutant, *mutant.also)))
    assert mutant.kind in KINDS


def test_the_daemons_run_the_mutant() -> None:
    mutant = MUTANTS[WITHOUT_WAITING]
    with patched_tree(mutant) as tree:
        where = [sys.executable, "-c", "import nefia; print(nefia.__file__)"]
        said = subprocess.check_output(where, text=True, cwd=tree)
        assert Path(said).parent == tree / "nefia"


def test_without_the_wait_for_predecessors_they_overlap(workdir: Path) -> None:
    """The other mutants take longer: `nox -s release -- failovers`."""
    assert violation(workdir, MUTANTS[WITHOUT_WAITING])

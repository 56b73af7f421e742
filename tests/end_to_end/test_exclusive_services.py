"""The services of two leaders never overlap, as measured from outside on real processes.

`nox -s release -- failovers` does the same many times.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from nefia.guard.linux.syscalls import boottime
from tests import ROOT
from tests.lab.daemon import PATIENT
from tests.lab.disks import hung_disk, needs_strace
from tests.lab.hosts import needs_hosts
from tests.lab.patched import patched_tree, planted
from tests.trials.failover_mutants import MUTANTS, Mutant
from tests.trials.failovers import (
    FAST,
    KINDS,
    Failover,
    kill,
    measure,
    overlaps_of,
    staged,
    violation,
)
from tests.waiting import until

pytestmark = pytest.mark.realtime

TRIALS = 1
"""Trials of each kind. The stage `failovers` runs many more."""
SYNC_SECONDS = 2
WITHOUT_WAITING = "no wait for predecessors"
PLAIN = ("kill", "stutter", "sigterm", "transfer")
STUBBORN = ("kill_stubborn", "transfer_stubborn", "guard")
CUT = ("kill_no_udp", "cut", "cut_incoming", "cut_outgoing")


def exclusive(names: Sequence[str]) -> None:
    failovers: dict[str, list[Failover]] = {name: [] for name in names}
    for name, failover in measure(names, TRIALS):
        assert failover.overlaps == (), name
        failovers[name].append(failover)
    assert {name: len(each) for name, each in failovers.items()} == dict.fromkeys(names, TRIALS)
    assert all(each.gap > 0 for group in failovers.values() for each in group)


def test_services_of_two_leaders_never_overlap() -> None:
    exclusive(PLAIN)


def test_after_a_crash_the_successor_uses_the_proof() -> None:
    """The timed wait is so long that the proof comes first, however busy the machine is."""
    long_wait = PATIENT | {"heartbeat_timeout": "10s", "election_timeout": "10s"}
    with staged("polite", on_hosts=False, raft=long_wait) as scene:
        assert scene.try_once(kill).overlaps == ()
        assert any("tenure_proven_over" in each.log_text for each in scene.cluster.daemons)


def test_the_fast_profile_is_the_documented_one() -> None:
    text = (ROOT / "docs/operate/timeouts.md").read_text()
    assert all(f"{key}: {value}" in text for key, value in FAST.items())


def test_services_of_a_frozen_leader_overlap_no_others() -> None:
    exclusive(["freeze"])


def test_stubborn_services_of_two_leaders_never_overlap() -> None:
    exclusive(STUBBORN)


@needs_strace
def test_a_hung_disk_causes_no_overlap() -> None:
    exclusive(["disk"])


@contextmanager
def slow_disks(calls: str):
    """Each system call of a daemon then waits for strace, which lacks the daemon's priority. Beside
    another test's daemons, that can cost a lease."""
    with staged("polite", on_hosts=False) as scene, ExitStack() as disks:
        leader, run = scene.settle()
        for daemon in scene.cluster.daemons:
            disks.enter_context(hung_disk(daemon, f"{calls}:delay_enter={SYNC_SECONDS}s"))
        yield scene, leader, run


@pytest.mark.alone
@needs_strace
def test_disks_that_are_all_slow_move_nothing() -> None:
    with slow_disks("pwrite64,fdatasync,fsync") as (scene, leader, first):
        for number in range(15):
            leader.call("queue_push", payload=number)
        assert [(run.key, run.lives_on) for run in scene.runs()] == [(first.key, True)]


@pytest.mark.alone
@needs_strace
def test_slow_disks_give_services_within_ten_syncs_and_two_election_timeouts() -> None:
    # Each durable write has one pwrite. Delaying its fdatasync too would count it twice.
    with slow_disks("pwrite64,fsync") as (scene, leader, _):
        leader.call("queue_push", payload="before")
        killed_at = boottime()
        leader.kill()
        [new] = until(lambda: scene.runs()[1:], "the service runs again")
        print(f"The service ran again after {new.began - killed_at:.1f} s.")
        assert new.began - killed_at < 10 * SYNC_SECONDS + 2
        assert overlaps_of(scene.runs()) == ()


@pytest.mark.netns
@needs_hosts
def test_a_network_partition_causes_no_overlap() -> None:
    exclusive(CUT)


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


def test_without_the_wait_for_predecessors_they_overlap() -> None:
    """The other mutants take longer: `nox -s release -- failovers`."""
    assert violation(MUTANTS[WITHOUT_WAITING])

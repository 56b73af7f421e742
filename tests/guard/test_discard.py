"""The loop that empties a share's cache. tests/kernel/test_share_fence.py has the real kernel."""

import math

import pytest

from nefia.guard.share_fence import discard


class Mount:
    """Its killed process, if it has one, wakes at each forced unmount, and ends after `wakes`."""

    dying_before = frozenset()

    def __init__(self, sleeps, pid=None, wakes=3):
        self._sleeps = sleeps
        self._pid = pid
        self._wakes = wakes
        if pid:
            sleeps[pid] = 0

    def fail_requests(self):
        if self._pid in self._sleeps:
            self._sleeps[self._pid] += 1
            if self._sleeps[self._pid] >= self._wakes:
                del self._sleeps[self._pid]

    def sync(self):
        pass


@pytest.fixture
def sleeps(monkeypatch):
    """How often each dying process of the machine has gone to sleep, by its PID."""
    found = {}
    monkeypatch.setattr(discard, "_killed_or_exiting", lambda: {(pid, 0) for pid in found})
    monkeypatch.setattr(discard.procfs, "sleeps_of", found.get)
    monkeypatch.setattr(discard, "FORCE_SECONDS", 0.001)
    return found


def test_it_waits_for_a_killed_process_on_any_held_share(sleeps):
    discard.empty_cache(Mount(sleeps), Mount(sleeps, pid=7))
    assert sleeps == {}


def test_a_process_that_waits_for_another_mount_does_not_hold_it_up(sleeps, monkeypatch):
    monkeypatch.setattr(discard, "ASLEEP_SECONDS", 0)
    Mount(sleeps, pid=8)
    discard.empty_cache(Mount(sleeps, pid=7))
    assert sleeps == {8: 0}


def test_a_process_that_keeps_making_requests_fails_it(sleeps, monkeypatch):
    monkeypatch.setattr(discard, "DISCARD_SECONDS", 0.05)
    monkeypatch.setattr(discard, "ASLEEP_SECONDS", 0)
    with pytest.raises(OSError, match="process 7 does not end"):
        discard.empty_cache(Mount(sleeps, pid=7, wakes=math.inf))

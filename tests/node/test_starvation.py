"""A member that gets too little CPU time is named, instead of its disk or the MTU."""

from itertools import chain, repeat
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from nefia.api.remarks.causes import DiskStalled, LacksCpu, NoWorkingMajority, WriteStalled
from nefia.api.remarks.node import LargeMessagesLost
from nefia.base.clock import TrioNodeClock
from nefia.node.monitors.starvation import (
    HOLD_SECONDS,
    Scheduled,
    StarvationMonitor,
    read_scheduled,
)
from nefia.node.placement.findings import STARVED_SECONDS
from nefia.node.placement.survey_messages import NOTES, Starved
from tests.node.staged import StagedNode


class LateClock(TrioNodeClock):
    """Its timers are late by these delays, and then punctual."""

    def __init__(self, delays, *, is_own_work):
        self.cpu_seconds = 0.0
        self._delays = chain(delays, repeat(0))
        self._is_own_work = is_own_work

    async def sleep_until(self, when):
        delay = next(self._delays)
        await trio.sleep_until(when + delay)
        if self._is_own_work:
            self.cpu_seconds += delay


async def reports(delays, *, lease=0.5, is_own_work=False):
    """Return when each new result is reported."""
    clock = LateClock(delays, is_own_work=is_own_work)
    changes = [(0, 0)]

    def report(late_ms):
        if late_ms != changes[-1][1]:
            changes.append((clock.now(), late_ms))

    with trio.move_on_after(100):
        await StarvationMonitor(clock, lambda: clock.cpu_seconds, lease).run(report)
    return changes[1:]


async def test_repeated_waits_are_reported_once_and_for_a_while():
    (began, late_ms), (ended, afterwards) = await reports([0.2, 0, 0.3, 0.4, 0.45, 0.2])
    assert (late_ms, afterwards) == (300, 0)
    assert began < 4
    assert HOLD_SECONDS < ended - began < HOLD_SECONDS + 6


async def test_two_long_waits_are_enough():
    (began, late_ms), _ = await reports([5, 5])
    assert late_ms == 5000
    assert began < 12


@pytest.mark.parametrize(
    "scene",
    [
        {"delays": [30]},
        {"delays": [0.3, 0, 0, 0, 0] * 5},
        {"delays": [0.05] * 20},
        {"delays": [0.2] * 20, "lease": 1.5},
        {"delays": [0.6] * 20, "is_own_work": True},
    ],
    ids=["one pause", "rare waits", "short waits", "long timeouts", "its own work"],
)
async def test_this_is_no_starvation(scene):
    assert await reports(**scene) == []


@pytest.mark.parametrize(
    ("delays", "ran", "queued", "is_named"),
    [
        ([], 0.02, 0.35, True),
        ([0.2] * 40, 0, 0, True),
        ([], 0.015, 0.07, False),
        ([], 0.2, 0.8, False),
        ([], 0.002, 0.05, False),
        ([10, 0.2, 0.2], 0, 0, False),
        ([0.5] * 60, 0.02, 0.9, False),
    ],
    ids=["quota", "stolen time", "busy", "busy at work", "short waits", "one pause", "starved"],
)
async def test_waits_that_long_timeouts_bear_give_a_notice(delays, ran, queued, is_named):
    """`ran` and `queued` are shares of the first 40 seconds."""
    clock = LateClock(delays, is_own_work=False)
    began = clock.now()

    def scheduled():
        seconds = min(clock.now() - began, 40)
        return Scheduled(ran * seconds, queued * seconds)

    monitor = StarvationMonitor(clock, lambda: 0.0, 1.5, scheduled)
    for seconds, expected in ((40, is_named), (200, False)):
        with trio.move_on_after(seconds):
            await monitor.run(lambda _: None)
        assert monitor.is_scarce == expected


async def test_the_cpu_is_blamed_only_for_what_concerns_the_starved_member():
    node = StagedNode()
    node.survey.receive("b", NOTES.encode(Starved(300)))
    node.surveyed("b", black_holes=("a", "c"), can_commit=False)
    node.surveyed("c", black_holes=("a", "b"), can_commit=False)
    assert node.findings.late_ms == {"b": 300}
    assert [*node.findings.warnings(frozenset())] == [LargeMessagesLost([["a", "c"]])]
    assert node.findings.why_no_commit("b") == LacksCpu(("b",))
    assert node.findings.why_no_commit("c") == NoWorkingMajority("c", ("a", "b"))
    node.surveyed("c", stalled=("b",), can_commit=False)
    assert node.findings.why_no_commit("c") == LacksCpu(("b",))
    node.surveyed("c", stalled=("a", "b"), can_commit=False)
    assert node.findings.why_no_commit("c") == NoWorkingMajority("c", stalled=("a",))
    assert node.health.why_stalled("b") == LacksCpu(("b",))
    assert node.health.why_stalled("c") == DiskStalled()


async def test_a_starved_node_does_not_blame_its_own_disk():
    node = StagedNode()
    assert node.findings.why_write_is_late() == WriteStalled()
    node.survey.report_lateness(300)
    assert node.findings.why_write_is_late() == LacksCpu(("a",))


async def test_members_are_told_only_while_there_is_news():
    node = StagedNode()
    for late_ms in (0, 300, 300, 0, 0):
        node.survey.report_lateness(late_ms)
    assert [note for peer, note in node.mesh.notes if peer == "c"] == [*map(Starved, (300, 300, 0))]


async def test_a_member_that_stops_saying_so_is_no_longer_starved():
    node = StagedNode()
    for sender in ("b", "stranger"):
        node.survey.receive(sender, NOTES.encode(Starved(300)))
    assert node.findings.starved == {"b"}
    await trio.sleep(STARVED_SECONDS + 1)
    assert node.findings.late_ms == {}


@pytest.mark.parametrize(
    ("read", "times"),
    [([b"1500000000 250000000 7\n"], (1.5, 0.25)), ([b""], (0, 0)), (FileNotFoundError, (0, 0))],
)
def test_a_threads_times_are_zero_if_the_kernel_does_not_count_them(monkeypatch, read, times):
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", Mock(side_effect=read))
        found = read_scheduled()
    assert (found.ran, found.queued) == times

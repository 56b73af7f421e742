"""When a leader fails, and which voters have shown that they do not (docs/design/leadership.md)."""

import pytest
import trio

from nefia.api.remarks import causes
from nefia.node.placement.failures import Failure, Failures
from nefia.node.placement.results import Symptoms
from nefia.raft.leader_preference import Eligibility
from tests.node.staged import MOMENT, StagedNode

FIT = Eligibility().fitness
STALLED = causes.WriteStalled()


class Judged(StagedNode):
    def __init__(self, *members, **timeouts):
        super().__init__(*members, **timeouts)
        self.failures = Failures(self.raft, self.results, self.findings, self.clock)

    @property
    def failure(self):
        return self.failures.find(self.leader)

    def get_stuck(self):
        self.results.symptoms = Symptoms(stuck_since=trio.current_time())

    async def pass_surveys(self, names, until):
        """Let these members pass a survey now, each second, and at the time `until`."""
        self.surveyed(names, offers=FIT)
        while trio.current_time() < until:
            await trio.sleep_until(min(trio.current_time() + 1, until))
            self.surveyed(names, offers=FIT)

    def offers_of(self, unaffected):
        return self.failures.offers(self.leader, Failure(STALLED, [*unaffected]))


async def test_a_leader_that_works_does_not_fail_whatever_the_others_offer():
    node = Judged()
    await node.pass_surveys("bc", until=10)
    assert node.failure is None
    assert node.failures.offers(node.leader, None) == {}


async def test_a_hung_disk_counts_against_members_that_have_passed_for_a_second():
    node = Judged()
    node.raft.writing_since = -1
    node.get_stuck()
    await node.pass_surveys("b", until=0.9 - MOMENT)
    assert node.failure == Failure(STALLED, [])
    await node.pass_surveys("bc", until=0.9)
    assert node.failure == Failure(STALLED, ["b"])


async def test_what_a_member_has_shown_before_the_leader_got_stuck_does_not_count():
    node = Judged()
    await node.pass_surveys("b", until=5)
    node.raft.writing_since = 4
    node.get_stuck()
    await node.pass_surveys("b", until=5.5)
    assert node.failure == Failure(STALLED, [])


def with_slow_disk(**sync_ms):
    """Return a leader that needs 2 s for a sync, and has been writing for a second."""
    node = Judged("abc", "d")
    node.raft.writing_since = -1
    for name, milliseconds in ({"a": 2000, "d": 1} | sync_ms).items():
        node.surveyed(name, sync_ms=milliseconds, offers=FIT)
    node.get_stuck()
    return node


async def test_a_disk_is_slow_once_a_majority_has_been_ahead_of_it_for_half_a_second():
    node = with_slow_disk(b=1550, c=1550)
    node.raft.commit_index += 1
    assert node.failure is None
    await trio.sleep(0.45 - MOMENT)
    assert node.failure is None
    await trio.sleep_until(0.45)
    assert node.failure == Failure(STALLED, [], is_only_slow=True)
    await node.pass_surveys("b", until=1)
    assert node.failure == Failure(STALLED, ["b"], is_only_slow=True)


@pytest.mark.parametrize(("sync_ms", "ahead"), [(1551, 1), (1, 0)])
async def test_a_disk_is_not_slow_unless_a_majority_is_both_quicker_and_ahead(sync_ms, ahead):
    node = with_slow_disk(b=1, c=sync_ms)
    node.raft.commit_index += ahead
    assert node.failure is None
    await trio.sleep(1)
    assert node.failure is None


async def test_a_disk_that_has_finished_a_write_is_timed_anew():
    node = with_slow_disk(b=1, c=1)
    node.raft.commit_index += 2
    assert node.failure is None
    await trio.sleep(1)
    node.raft.durability.durable_index += 1
    assert node.failure is None


async def test_a_leader_cannot_commit_if_it_is_stuck_and_its_own_survey_fails():
    node = Judged()
    node.surveyed("a", can_commit=False, stalled=("b", "c"))
    assert node.failure is None
    node.get_stuck()
    cause = causes.NoWorkingMajority("a", stalled=("b", "c"))
    assert node.failure == Failure(causes.CannotCommit(cause), [])
    node.surveyed("a", can_commit=True)
    assert node.failure is None


@pytest.mark.parametrize(("offered_at", "unaffected"), [(0.45, ["b"]), (0.45 + MOMENT, [])])
async def test_an_offer_must_have_stood_when_the_leaders_survey_failed(offered_at, unaffected):
    node = Judged()
    node.get_stuck()
    node.surveyed("a", can_commit=False)
    node.findings.began_at = 0
    await trio.sleep(offered_at)
    await node.pass_surveys("b", until=2)
    assert node.failure.unaffected == unaffected


async def test_setbacks_count_against_a_member_that_has_outlasted_the_third():
    node = Judged()
    for index in (101, 102, 103, 104):
        node.replica.lease_monitor.note_interruption(0, index)
    node.leader.began_at = 2
    node.leader.lapse = node.raft.new_lapse(contact_at=1.376)
    node.surveyed("bc", outlasted=102)
    assert node.failure is None
    node.surveyed("c", outlasted=103)
    assert node.failure == Failure(causes.MajoritySilent(0.62), ["c"])
    node.leader.lapse = None  # It has been elected again since.
    assert node.failure is None


@pytest.mark.parametrize(
    ("timeout", "sync_ms", "idle_terms", "seconds"),
    [(1, 0, 0, 5), (2, 0, 0, 10), (1, 500, 0, 10), (1, 0, 3, 40), (0.625, 0, 99, 400)],
)
async def test_an_idle_leader_is_given_longer_in_each_term(timeout, sync_ms, idle_terms, seconds):
    node = Judged(heartbeat_timeout=timeout)
    node.surveyed("a", sync_ms=sync_ms)
    node.results.is_idle = True
    node.results.idle_terms = idle_terms
    node.get_stuck()
    await node.pass_surveys("b", until=seconds - MOMENT)
    assert node.failure == Failure(causes.ServiceNotWorking(), [])
    await node.pass_surveys("b", until=seconds)
    assert node.failure == Failure(causes.ServiceNotWorking(), ["b"])


async def test_an_offer_counts_if_the_leader_reaches_that_voter_however_far_it_lags():
    node = Judged()
    node.surveyed("bc", offers=FIT)
    node.progress["b"].match_index = 0
    node.silence("c")
    assert node.offers_of("bc") == {"b": FIT}


async def test_the_first_offer_waits_a_moment_for_those_that_are_coming():
    node = Judged()
    node.surveyed("bc", offers=FIT)
    assert node.offers_of("") == {}
    await trio.sleep(1)
    assert node.offers_of("b") == {}
    await trio.sleep(0.22)
    assert node.offers_of("b") == {}
    await trio.sleep(0.01)
    assert node.offers_of("b") == {"b": FIT}


async def test_the_first_offer_does_not_wait_for_a_member_that_has_none():
    node = Judged()
    node.surveyed("b", offers=FIT)
    node.surveyed("c")
    assert node.offers_of("b") == {"b": FIT}

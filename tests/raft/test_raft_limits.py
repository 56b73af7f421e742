"""The bytes, entries and seconds that Raft counts, on both sides of each limit."""

import pytest
from attrs import evolve

from nefia.raft import configuration as limits
from nefia.raft.entries import ENTRY_OVERHEAD_BYTES, Entry, SnapshotMeta
from nefia.raft.log import Log
from nefia.raft.progress import MAX_IN_FLIGHT_BYTES, Mode, Progress
from nefia.raft.timing import MAX_TENURE_MS, Options, Rounds, left_ms, tenure_covering
from tests.raft.raft_cluster import member, members
from tests.raft.samples import replicating

MIB = 1024 * 1024
ONE_MIB = bytes(MIB - ENTRY_OVERHEAD_BYTES)
"""The payload of an entry that counts as exactly 1 MiB."""
SNAPSHOT = SnapshotMeta(50, 1, members("abc"), 1)


def grow(log, count):
    log.append([Entry(log.last_index + 1 + n, 1, ONE_MIB) for n in range(count)])


def held_mib(log):
    log.evict(log.last_index)
    return log.last_index - log.first_in_memory + 1


@pytest.mark.parametrize(("allowed_mib", "kept_mib"), [(None, 16), (4, 4), (64, 16)])
def test_entries_leave_memory_once_they_exceed_its_limit_by_more_than_1_mib(allowed_mib, kept_mib):
    log = Log()
    if allowed_mib:
        log.memory_bytes = allowed_mib * MIB
    grow(log, kept_mib + 1)
    assert held_mib(log) == kept_mib + 1
    grow(log, 1)
    assert held_mib(log) == kept_mib


def test_an_entry_stays_in_memory_until_storage_has_it():
    log = Log()
    grow(log, 30)
    log.evict(0)
    assert log.first_in_memory == 1
    log.evict(5)
    assert log.first_in_memory == 6


@pytest.mark.parametrize(
    ("drop", "left"),
    [
        (lambda log: log.truncate_from(4), 3),
        (lambda log: log.compact(4), 6),
        (lambda log: log.reset(SNAPSHOT), 0),
    ],
    ids=["truncated", "compacted", "reset"],
)
def test_dropped_entries_no_longer_count_against_the_memory(drop, left):
    log = Log()
    grow(log, 10)
    drop(log)
    grow(log, 17 - left)
    assert held_mib(log) == 17
    log.append([Entry(log.last_index + 1, 1)])
    assert held_mib(log) == 16


def test_a_configuration_is_charged_for_each_member_key_and_revocation():
    keyed = members("ab").with_member(evolve(member("c", voter=False), keys=("k1", "k2")))
    full = keyed.revoking_keys(["k3"], 5, 1).revoking_name("x", 100, 5, 1)
    assert Entry(5, 1, full).size_bytes - Entry(5, 1).size_bytes == (3 + 2 + 1 + 1) * 1024


def test_a_member_forgets_the_key_that_it_has_not_presented_for_longest():
    keys = tuple(f"key {number}" for number in range(limits.MAX_KEYS))
    full = evolve(member("a", voter=True), keys=keys)
    again = full.with_key(keys[0], named=False)
    assert again.keys == (*keys[1:], keys[0])
    assert again.with_key("new", named=True) == evolve(
        full, keys=(*keys[2:], keys[0], "new"), named=True
    )


def test_the_oldest_revoked_name_makes_room_and_a_revocation_never_shrinks():
    names = tuple(limits.RevokedName(f"n{n}", 100, 1, 1) for n in range(limits.MAX_REVOCATIONS))
    full = evolve(members("a"), revoked_names=names)
    again = full.revoking_name("n0", 50, 7, 2)
    assert again.revoked_names == (*names[1:], limits.RevokedName("n0", 100, 7, 2))
    more = again.revoking_name("new", 200, 8, 2)
    assert [more.not_before(name) for name in ("n0", "n1", "n2", "new")] == [100, 0, 100, 200]


def after_lost_messages():
    progress = replicating()
    progress.sent(15, 1000, now=0.0)
    progress.lost_messages()
    progress.matched(10)
    return progress


def after_an_answer():
    progress = replicating()
    progress.sent(15, 1000, now=0.0)
    progress.matched(15)
    return progress


@pytest.mark.parametrize("make", [replicating, after_lost_messages, after_an_answer])
def test_the_whole_window_of_bytes_is_free_while_nothing_is_in_flight(make):
    progress = make()
    progress.sent(20, MAX_IN_FLIGHT_BYTES - 1, now=0.0)
    assert progress.may_send
    progress.sent(21, 1, now=0.0)
    assert not progress.may_send


def test_a_snapshot_gives_up_the_messages_in_flight():
    progress = replicating()
    progress.sent(15, 1000, now=3.0)
    assert (progress.next_index, progress.unanswered_since()) == (16, 3.0)
    progress.begin_snapshot()
    assert (progress.mode, progress.next_index) == (Mode.SNAPSHOT, 11)
    assert progress.unanswered_since() is None


def test_the_time_to_store_entries_moves_a_quarter_towards_each_measurement():
    progress, averages = replicating(), []
    for index, sent_at, heard_at in [(11, 10.0, 18.0), (12, 20.0, 26.0), (13, 30.0, 29.0)]:
        progress.sent(index, 1, sent_at)
        progress.heard(1, heard_at)
        progress.matched(index)
        averages.append(progress.store_seconds)
    assert averages == [2.0, 3.0, 2.25]


def test_a_round_trip_counts_from_the_oldest_unanswered_heartbeat():
    progress = replicating()
    progress.asked(4, now=1.0)
    progress.asked(5, now=2.0)
    is_newer = [progress.alive(round_, now) for round_, now in [(3, 2.5), (4, 3.0), (4, 3.5)]]
    assert is_newer == [True, True, False]
    progress.asked(6, now=4.0)
    progress.lost_messages()
    progress.alive(6, now=9.0)
    assert list(progress.answer_seconds) == [2.0]


@pytest.mark.parametrize(("answered_round", "is_lost"), [(4, False), (5, True)])
def test_a_probe_is_lost_once_a_later_round_is_answered(answered_round, is_lost):
    progress = Progress(next_index=11)
    progress.sent(11, 1, now=0.0, round_=4)
    progress.heard(answered_round, now=1.0)
    assert progress.may_send == is_lost


def test_a_lease_counts_from_the_newest_round_that_was_answered():
    rounds = Rounds(latest=10)
    assert rounds.begun_at(10) is None
    for now in (1.0, 2.0, 3.0):
        rounds.begin(now)
    assert [rounds.begun_at(each) for each in (10, 11, 12, 11, 14)] == [None, 1.0, 2.0, None, 3.0]


def test_the_default_timeouts_give_the_documented_intervals():
    options = Options()
    assert (options.tenure_ms, options.stop_budget, options.heartbeat_interval) == (1000, 0.5, 0.1)
    assert (options.round_trip_limit, options.repeat_interval) == (0.4, 0.025)


@pytest.mark.parametrize(("quiet", "left"), [(0, 1021), (0.0005, 1021), (1, 21), (2, 0)])
def test_the_rest_of_a_tenure_allows_for_clocks_and_is_rounded_up(quiet, left):
    assert left_ms(1000, quiet) == left


@pytest.mark.parametrize(("wait", "tenure"), [(1.021, 1000), (1.022, 1001), (999, MAX_TENURE_MS)])
def test_a_wait_that_is_passed_on_neither_grows_nor_shrinks(wait, tenure):
    assert tenure_covering(wait) == tenure

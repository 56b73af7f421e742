"""Today's daemons start on the data directories of each release's cluster."""

import socket
from contextlib import contextmanager

import pytest

from nefia import __version__
from nefia.base.build import build_id
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.state.codec import FEATURES
from tests.lab.cluster import all_tasks
from tests.lab.daemon import PATIENT
from tests.releases import RELEASES, data
from tests.releases.record import cluster_of
from tests.tiers import mostly_for_release
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.smoke]

OUTERMOST_FIRST = (RELEASES[-1], *RELEASES[:-1])
"""The landing check starts from the newest and the oldest release."""
STATE_LIMITS = dict.fromkeys(RELEASES[2:], 4 << 30)
"""The default that a release has stored. An upgrade gives an older cluster no limit."""


@contextmanager
def reserved_addresses(release):
    """Wait until no other test run uses the addresses that the release's directories fix.

    Two runs would mix their nodes. An abstract socket's name is the reservation.
    """
    with socket.socket(socket.AF_UNIX) as reservation:

        def reserve():
            try:
                reservation.bind(f"\0nefia-test-addresses-{release}")
            except OSError:
                return False
            return True

        until(reserve, f"another test run frees the addresses of {release}", seconds=200)
        yield


def start_and_check(cluster, release, *, keeps_tail):
    """Start the lagging node with one other, whose log must win, and then the third."""
    expected = data.answers(release)
    had_tail, compacted, lagging = cluster.daemons
    first, last = (had_tail, compacted) if keeps_tail else (compacted, had_tail)
    first.start()
    lagging.start()
    until(lambda: first.ask("queue_stats") or lagging.ask("queue_stats"), "a leader commits")
    until(lambda: first.status()["feature_level"] >= OLDEST_LEVEL, "the level rises without one")
    until(lambda: first.ask("kv_put", key="upgraded", value="", forward=True), "the store works")
    assert first.status()["feature_level"] == OLDEST_LEVEL
    until(lambda: first.ask("kv_delete", key="upgraded", forward=True), "the key is deleted")
    last.start()
    leader = cluster.wait_healthy()
    until(lambda: leader.status()["feature_level"] == FEATURES, "today's feature level")
    cluster.wait_equal()
    members = leader.call("members")["members"]
    assert {(each["version"], each["build"]) for each in members} == {(__version__, build_id())}
    for daemon in cluster.daemons:
        data.check_listings(daemon, expected)
    tail = [(task["queue"], task["state"]) for task in all_tasks(leader)[len(expected["tasks"]) :]]
    data.check_requests(leader, expected)
    data.check_listings(leader, expected)
    data.check_tokens(leader, expected)
    assert leader.status()["state_size"]["limit_bytes"] == STATE_LIMITS.get(release)
    cluster.wait_equal()
    return tail


@pytest.mark.parametrize("release", mostly_for_release(OUTERMOST_FIRST, landing=2))
def test_nodes_that_stopped_at_different_indexes_end_with_equal_state(release, tmp_path):
    """The two cases run in turn, because the directories fix the addresses."""
    tails = {}
    for keeps_tail in (True, False):
        directory = tmp_path / ("tail" if keeps_tail else "none")  # A socket's path is short.
        data.unpack(release, directory)
        with reserved_addresses(release), cluster_of(release, directory, **PATIENT) as cluster:
            tails[keeps_tail] = start_and_check(cluster, release, keeps_tail=keeps_tail)
    assert tails[False] == []
    assert sorted(state for _, state in tails[True]) == ["leased", "pending"]
    if release == "e82f0cb":
        assert tails[True] == [("tail-b", "leased"), ("tail-a", "pending")]

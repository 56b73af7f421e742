"""A leader with a small share of a core names the processor, and neither the MTU nor its disk."""

import json
import time
from contextlib import contextmanager
from functools import partial

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.node import CALL_SECONDS
from tests.lab.throttling import needs_throttling, throttled
from tests.waiting import until

pytestmark = [pytest.mark.realtime, needs_throttling]

GUESSES = {"large_messages_lost", "disks_stalled", "disk_hangs"}
LOOKS = 5
SECONDS_PER_SHARE = 30


def conditions(daemon):
    status = daemon.ask("status", CALL_SECONDS) or {}
    return [*status.get("faults", ()), *status.get("remarks", ())]


def is_named(victim, *, by, codes=("cpu_starved",)):
    found = [each for each in conditions(by) if each["code"] in codes]
    return victim.node_id in [each["data"]["node"] for each in found]


def assert_blames_the_processor(victim, found):
    """A node that cannot hear the victim has to guess, but must then name the processor too."""
    guesses = [each["message"] for each in found if each["code"] in GUESSES]
    starved = [each["data"]["node"] for each in found if each["code"] == "cpu_starved"]
    if victim.node_id in starved:
        assert not guesses, json.dumps(found)
    assert all("CPU" in each for each in guesses), json.dumps(found)


@contextmanager
def throttled_until(condition, what, daemon, *, percent):
    """A fast processor gets by with that share. It then gets a smaller one."""
    with throttled(daemon.pid, percent=percent) as limit_to:
        lowered_at = time.monotonic()

        def holds():
            nonlocal percent, lowered_at
            if percent > 1 and time.monotonic() > lowered_at + SECONDS_PER_SHARE:
                percent, lowered_at = percent - 1, time.monotonic()
                limit_to(percent)
            return condition()

        until(holds, what, 120 + percent * SECONDS_PER_SHARE)
        yield


is_explained = partial(is_named, codes=("cpu_starved", "member_unreachable"))


@pytest.mark.parametrize("percent", [3, 1])
def test_a_throttled_leader_names_the_processor(workdir, percent):
    with new_cluster(workdir, tls=True) as cluster:
        leader = cluster.form().wait_healthy()

        def works_and_knows():
            leader.ask("queue_push", payload="work")
            return is_named(leader, by=leader)

        with throttled_until(works_and_knows, "it names its processor", leader, percent=percent):
            # The others know it too, unless the leader cannot even keep its connections.
            for daemon in cluster.daemons:
                until(partial(is_explained, leader, by=daemon), f"{daemon.node_id} knows it", 60)
            for _ in range(LOOKS):
                leader.ask("queue_push", payload="work")
                for daemon in cluster.daemons:
                    assert_blames_the_processor(leader, conditions(daemon))
        for daemon in cluster.daemons:
            until(lambda by=daemon: not is_named(leader, by=by), "the warning ends", 120)
        cluster.wait_healthy()


@pytest.mark.release
def test_an_idle_leader_with_long_timeouts_names_the_processor(workdir):
    codes = ("cpu_scarce", "cpu_starved")
    with new_cluster(workdir, raft=PATIENT, tls=True) as cluster:
        leader = cluster.form().wait_healthy()
        follower = next(each for each in cluster.daemons if each is not leader)

        def is_named_and_recorded():
            if not is_named(leader, by=leader, codes=codes):
                return False
            recorded = follower.call("conditions", consistency="local")["conditions"]
            return leader.node_id in [it["node_id"] for it in recorded if it["code"] in codes]

        with throttled_until(is_named_and_recorded, "all know it", leader, percent=3):
            assert_blames_the_processor(leader, conditions(follower))

"""The Reactor loses no event in failovers, and no alert while a webhook is down or hangs."""

import time
from contextlib import ExitStack

import pytest

from tests.lab import faults
from tests.lab.beacons import send_through_failovers
from tests.lab.cluster import new_cluster
from tests.lab.crashes import election_times, recorded_leader
from tests.lab.reactors import send_event, with_reactors
from tests.lab.webhook import Receiver, assert_no_secret_is_kept
from tests.waiting import until

HEARD_WITHIN_SECONDS = 5.0
CATCH_UP_SECONDS = 180.0


def test_each_event_has_one_task_after_failovers(workdir, timeouts, sized):
    with new_cluster(workdir, raft=timeouts) as cluster:
        send_through_failovers(cluster, events=sized(500, 10_000), failovers=sized(1, 5))


def test_webhooks_that_are_down_or_hang_hold_up_no_other_action(workdir, timeouts, sized):
    events = sized(10, 100, 300)
    outage_seconds = sized(3, 60, 600)
    down = Receiver()
    sound = Receiver()
    hung = Receiver()
    hung.answers.clear()
    touch = {"action": "exec", "run": ["/bin/touch", f"{workdir}/ran-${{id}}"]}
    actions = [*(each.alert(workdir) for each in (down, hung, sound)), touch]
    rule = {"name": "all", "match": {"type": "trial"}, "do": actions}
    with hung.listening(), sound.listening(), new_cluster(workdir, raft=timeouts) as cluster:
        urls = with_reactors(cluster, rules=[rule])
        cluster.form()
        names = [str(number) for number in range(events)]
        for name in names:
            send_event(urls, id=name, type="trial", host="web-1")
            time.sleep(outage_seconds / events)
        until(
            lambda: len([*workdir.glob("ran-*")]) == len(sound.heard) == events,
            "the command and the sound webhook have had each event",
        )
        assert down.heard == hung.heard == {}

        with down.listening():
            hung.answers.set()
            until(
                lambda: len(down.heard) == len(hung.heard) == events,
                "the other two webhooks have caught up",
                CATCH_UP_SECONDS,
            )
        assert set(sound.heard) == set(down.heard) == set(hung.heard) == set(names)
        assert {file.name.removeprefix("ran-") for file in workdir.glob("ran-*")} == set(names)
        assert_no_secret_is_kept(cluster)


@pytest.mark.parametrize("in_a_row", [1, 3])
def test_a_webhook_soon_hears_of_each_election(workdir, sized, in_a_row):
    """So many leaders are killed before any returns. The bound is for the default timeouts."""
    rounds = sized(1, 3, 10)
    hook = Receiver()

    def heard() -> dict[int, float]:
        return {event["data"]["term"]: at for event, at in hook.of_type("leader_changed")}

    with hook.listening(), new_cluster(workdir, 2 * in_a_row + 1) as cluster:
        with_reactors(cluster, listen="", rules=[{"name": "own", "do": [hook.alert(workdir)]}])
        before = max(election_times(cluster.form().wait_leader()))
        for _ in range(rounds):
            with ExitStack() as kills:
                for _ in range(in_a_row):
                    kills.enter_context(faults.kill(recorded_leader(cluster)))
                until(
                    lambda: cluster.wait_leader().status()["term"] in heard(), "the last is heard"
                )
            cluster.wait_healthy()
        elected = election_times(cluster.wait_leader())
        until(lambda: heard().keys() >= elected.keys(), "each failover is heard")
    delays = [heard()[term] - at for term, at in elected.items() if term > before]
    assert len(delays) >= rounds * in_a_row, "the history lacks an election"
    assert max(delays) <= HEARD_WITHIN_SECONDS, "the webhook has heard late"

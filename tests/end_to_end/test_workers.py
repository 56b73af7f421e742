"""Workers die, stall and return late, while leaders die and freeze.

Every task is done in the end, and no token is given to two claims. An answer is refused if its
token is not the task's newest, or if its lease has expired.
"""

import threading
import time
from collections import Counter, defaultdict
from random import Random
from typing import Any
from uuid import uuid4

import pytest
from attrs import define, field, frozen

from nefia.base.errors import NefiaError, OutcomeUnknown
from tests.lab import faults
from tests.lab.cluster import Cluster, all_tasks
from tests.lab.daemon import Daemon
from tests.waiting import until

pytestmark = pytest.mark.realtime

TASKS = 90
GAP_MS = 100
"""Tasks become ready this far apart, so that there is work throughout."""
LEASE_SECONDS = 1.0
LATE_SECONDS = 2.5
"""A stalled worker returns after this long: the lease, plus its extension by a failover."""
UNKNOWN = {"timeout", "no_daemon", "no_leader", "no_quorum", "not_leader", "internal"}
DONE_WITHIN_SECONDS = 60.0


@frozen
class Held:
    """The answer to a claim, and its time."""

    id: str
    token: int
    payload: int
    worker: str


@define
class Ledger:
    """The answers that workers got. One lock protects all fields."""

    lock: threading.Lock = field(factory=threading.Lock)
    held: list[Held] = field(factory=list)
    acknowledged: dict[str, list[int]] = field(factory=lambda: defaultdict(list))
    refused: Counter[str] = field(factory=Counter)
    stop: threading.Event = field(factory=threading.Event)

    def note_claim(self, held: Held) -> None:
        with self.lock:
            self.held.append(held)

    def note_end(self, held: Held, error: NefiaError | None, behaviour: str) -> None:
        with self.lock:
            if error is None:
                self.acknowledged[held.id].append(held.token)
            else:
                assert error.code in ("conflict", "lease_lost"), error
                self.refused[behaviour] += 1


class Worker(threading.Thread):
    """A "good" worker answers in time, "dead" never, "late" after its lease, and "stubborn"
    twice.
    """

    def __init__(self, cluster: Cluster, ledger: Ledger, behaviour: str, seed: int) -> None:
        super().__init__()
        self._cluster = cluster
        self._ledger = ledger
        self._behaviour = behaviour
        self._random = Random(seed)
        self._name = f"{behaviour}-{seed}"

    def run(self) -> None:
        while not self._ledger.stop.is_set():
            asked = {"worker": self._name, "lease": f"{LEASE_SECONDS}s", "wait": "1s"}
            task = self._ask_until_answered("queue_claim", **asked)["task"]
            if task is not None:
                held = Held(task["id"], task["token"], task["payload"], self._name)
                self._ledger.note_claim(held)
                self._treat(held)

    def _treat(self, held: Held) -> None:
        if self._behaviour == "dead":
            self._ledger.stop.wait(LEASE_SECONDS)  # After that, this thread plays a new worker.
            return
        if self._behaviour == "late":
            self._ledger.stop.wait(LATE_SECONDS)
        self._acknowledge(held)
        if self._behaviour == "stubborn":
            self._acknowledge(held)

    def _acknowledge(self, held: Held) -> None:
        try:
            self._ask_until_answered("queue_ack", id=held.id, token=held.token, result=held.payload)
        except NefiaError as error:
            self._ledger.note_end(held, error, self._behaviour)
        else:
            self._ledger.note_end(held, None, self._behaviour)

    def _ask_until_answered(self, action: str, **params: Any) -> dict[str, Any]:
        """Ask any node, with one request id, until the outcome is known."""
        request_id = uuid4().hex
        while True:
            daemon = self._random.choice(self._cluster.daemons)
            try:
                return daemon.call(
                    action, timeout=3.0, forward=True, request_id=request_id, **params
                )
            except NefiaError as error:
                if error.code not in UNKNOWN:
                    raise
            time.sleep(0.02)


def push_all(cluster: Cluster) -> None:
    for start in range(0, TASKS, 10):
        tasks = [
            {"payload": n, "max_attempts": 1000, "delay": f"{n * GAP_MS}ms"}
            for n in range(start, start + 10)
        ]
        request_id = uuid4().hex

        def pushed(
            tasks: list[dict[str, Any]] = tasks, request_id: str = request_id
        ) -> dict[str, Any] | None:
            for daemon in cluster.daemons:
                if done := daemon.ask(
                    "queue_push", timeout=3.0, forward=True, request_id=request_id, tasks=tasks
                ):
                    return done
            return None

        until(pushed, "a batch of tasks is pushed")


def disturb(cluster: Cluster) -> None:
    """Kill two leaders, and freeze one for longer than an election takes."""
    for _ in range(2):
        leader = cluster.wait_leader()
        leader.kill()
        until(lambda: other_leader(cluster, leader), "another leader")  # noqa: B023
        leader.start()
        cluster.wait_healthy()
    leader = cluster.wait_leader()
    with faults.freeze(leader):
        until(lambda: other_leader(cluster, leader), "another leader")
    cluster.wait_healthy()


def other_leader(cluster: Cluster, old: Daemon) -> Daemon | None:
    for daemon in cluster.daemons:
        if daemon is not old and (status := daemon.ask("status")) and status["is_leader"]:
            return daemon
    return None


def test_no_task_is_lost_and_no_token_has_two_holders(cluster: Cluster) -> None:
    ledger = Ledger()
    behaviours = ["good", "good", "dead", "late", "late", "stubborn"]
    workers = [
        Worker(cluster, ledger, behaviour, seed) for seed, behaviour in enumerate(behaviours)
    ]
    push_all(cluster)
    for worker in workers:
        worker.start()
    try:
        disturb(cluster)
        until(lambda: all_done(cluster), "every task is done", DONE_WITHIN_SECONDS)
        until(lambda: ledger.refused["late"], "a late worker was refused")
    finally:
        ledger.stop.set()
        for worker in workers:
            worker.join()
    judge(ledger, all_tasks(cluster.wait_healthy()))
    cluster.wait_equal()


def test_a_late_release_does_not_give_the_task_to_a_second_worker(cluster: Cluster) -> None:
    leader = cluster.wait_healthy()
    follower = next(daemon for daemon in cluster.daemons if daemon is not leader)
    leader.call("queue_push", payload=1)
    claim = {"lease": "5m", "forward": True}
    repeated = claim | {"worker": "first", "wait": "1m", "request_id": "r"}
    with faults.freeze(leader):
        with pytest.raises(OutcomeUnknown):
            follower.call("queue_claim", timeout=0.3, **repeated)
        held = follower.call("queue_claim", **repeated)["task"]
    cluster.wait_healthy()
    assert follower.call("queue_claim", worker="second", wait="2s", **claim)["task"] is None
    follower.call("queue_ack", id=held["id"], token=held["token"], forward=True)


def all_done(cluster: Cluster) -> bool:
    return all(task["state"] == "done" for task in all_tasks(cluster.wait_leader()))


def judge(ledger: Ledger, tasks: list[dict[str, Any]]) -> None:
    assert sorted(task["payload"] for task in tasks) == list(range(TASKS))
    assert all(task["result"] == task["payload"] for task in tasks)
    tokens = Counter(held.token for held in ledger.held)
    assert max(tokens.values()) == 1, "a token was given to two claims"
    for task in tasks:
        # Exactly one worker's ack was accepted: the one with the final token.
        assert ledger.acknowledged[task["id"]] == [task["token"]]
        held = [held for held in ledger.held if held.id == task["id"]]
        assert all(held.payload == task["payload"] for held in held)
        assert max(held.token for held in held) == task["token"]
    assert ledger.refused["stubborn"]
    assert not ledger.refused["dead"]

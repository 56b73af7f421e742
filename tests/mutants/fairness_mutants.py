"""Mistakes that let one client's load, wait or disconnect harm another."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

FAIRNESS = ("tests/admin/test_admin_fairness.py",)
WAITERS = ("tests/node/test_node_waiters.py",)
QUEUE = ("tests/node/test_node_queue.py",)
REQUEUE = ("tests/admin/test_admin_requeue.py",)
RELEASES = ("tests/node/test_node_releases.py",)
DEDUPLICATION = ("tests/state/test_deduplication.py",)
CONTEXT = "nefia/admin/actions/context.py"
ACTIONS = "nefia/admin/actions/cluster.py"
CLAIMS = "nefia/admin/actions/queue.py"
SERVER = "nefia/admin/server.py"
WAITING = "nefia/node/claim_waiters.py"
LISTENER = "nefia/services/reactor/listener.py"


def _mutant(name: str, file: str, old: str, new: str, tests: tuple[str, ...]) -> Mutant:
    return Mutant(23, name, file, old, new, tests, simulated=False)


FAIRNESS_MUTANTS = (
    _mutant(
        "answers to reads are all made at once",
        CONTEXT,
        "        await turn(self.reads)\n        return await replica",
        "        return await replica",
        FAIRNESS,
    ),
    _mutant(
        "looks at a status are all taken at once",
        ACTIONS,
        "        await turn(self._statuses)\n        return self._node.status()",
        "        return self._node.status()",
        FAIRNESS,
    ),
    _mutant(
        "a watcher's events leave no room for others",
        ACTIONS,
        "                await turn(self._context.reads)\n                yield",
        "                yield",
        WAITERS,
    ),
    _mutant(
        "claims that wait all begin at once",
        SERVER,
        "        await turn(self._clients.waits)\n",
        "",
        FAIRNESS,
    ),
    _mutant(
        "large events of beacons are all taken at once",
        LISTENER,
        "        await self._budget.spend(FRAME_COST_BYTES + len(message))\n",
        "",
        ("tests/services/reactor/test_reactor_time.py",),
    ),
    _mutant(
        "a change looks at everybody who waits",
        WAITING,
        "        elif len(offers) > len(self._lists):\n",
        "        elif True:\n",
        WAITERS,
    ),
    _mutant(
        "all who are woken come at once",
        WAITING,
        "min(MAX_WAKEUPS_PER_TICK, len(self._woken))",
        "len(self._woken)",
        WAITERS,
    ),
    _mutant(
        "nobody is woken in place of who does not come",
        WAITING,
        "                self._schedule(key, self._clock.now() + NEXT_CLAIM_SECONDS)\n",
        "                pass\n",
        QUEUE,
    ),
    _mutant(
        "who waits learns nothing of the end of leadership",
        WAITING,
        "        if self._replica.raft.leader is None:\n            for key",
        "        if False:\n            for key",
        QUEUE,
    ),
    _mutant(
        "a wait on a follower holds a place that changes need",
        "nefia/node/replication/forwarding.py",
        "WAITING_CLAIM if waits else ACTION",
        "ACTION",
        WAITERS,
    ),
    _mutant(
        "nobody notices that a worker on a follower has gone",
        "nefia/net/callee.py",
        "asked.call and asked.call.waits:",
        "asked.call and False:",
        WAITERS,
    ),
    _mutant(
        "an answer that lies unread counts as read",
        SERVER,
        "self._disconnect_fairly(unread=True)",
        "self._disconnect_fairly()",
        REQUEUE,
    ),
    _mutant(
        "a task is taken back from who has asked for it again",
        "nefia/state/deduplication.py",
        "claim is None or claim.delivery is SEVERAL:",
        "claim is None:",
        DEDUPLICATION,
    ),
    _mutant(
        "release: it undoes any delivery of the claim",
        "nefia/state/deduplication.py",
        "if isinstance(release, ReleaseDelivery) and claim.delivery != release.delivery:",
        "if False:",
        ("tests/simulation/test_daemon.py::test_workers_keep_the_tasks_that_they_have_read",),
    ),
    _mutant(
        "release: a retry of a named delivery goes unnoticed",
        "nefia/state/deduplication.py",
        " or retry.delivery != first.delivery",
        "",
        DEDUPLICATION,
    ),
    _mutant(
        "release: a leader acts for the client of a follower",
        CLAIMS,
        "            if claim.delivery:",
        "            if claim := replace(claim, **self.delivery_of(claim)):",
        RELEASES,
    ),
    _mutant(
        "release: an older daemon's is obeyed",
        CLAIMS,
        "        self._refuse_release_by_old_daemon()\n",
        "",
        RELEASES,
    ),
    _mutant(
        "release: an answer counts as unsent until its writer runs again",
        SERVER,
        "(unread or self._lines_out)",
        "(unread or self.unsent_bytes)",
        REQUEUE,
    ),
    _mutant(
        "a batch of answers is sent into the middle of another",
        SERVER,
        "(count > 1 and not self._sending_bytes)",
        "count > 1",
        ("tests/admin/test_admin_server.py",),
    ),
)

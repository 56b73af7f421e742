"""Under load, neither a corrupt log nor the death of all daemons loses an acknowledged change."""

import time
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

from nefia.base.errors import NefiaError
from nefia.raft.entries import HardState
from nefia.storage.interface import Stored
from tests.lab import faults
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.corruption import assert_all_have, log_of
from tests.lab.crashes import killed
from tests.lab.daemon import Daemon
from tests.opened import Opened
from tests.storage.corruption import (
    Case,
    Files,
    files_in,
    header_bits,
    random_bits,
    sectors,
    whole_files,
)
from tests.waiting import LIMIT_SECONDS, repeating, until

AWAY_SECONDS = 10.0
KINDS = (
    lambda case, _: header_bits(case),
    lambda case, random: random_bits(case, random, 1),
    sectors,
    whole_files,
)
UNKNOWN = Stored(HardState(), None, 1, 0, (), (), ())
"""A placeholder, since the log's contents are checked through the cluster."""


class Load(Opened):
    """Pushes tasks one at a time to any running node, and records the acknowledged ones."""

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: set[str] = set()
        self._cluster = cluster

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(repeating(self._push_to_each, seconds=0))

    def _push_to_each(self) -> None:
        for daemon in self._cluster.running:
            self._push(daemon)

    def _push(self, daemon: Daemon) -> None:
        try:
            pushed = daemon.call("queue_push", timeout=1.0, forward=True, payload="x" * 100)
        except NefiaError, OSError:
            time.sleep(0.01)
        else:
            self.acknowledged.add(pushed["task"]["id"])

    def await_more(self, count: int, seconds: float = LIMIT_SECONDS) -> None:
        wanted = len(self.acknowledged) + count
        until(lambda: len(self.acknowledged) >= wanted, "more tasks are acknowledged", seconds)

    def assert_nothing_is_lost(self) -> None:
        self._cluster.wait_equal()
        assert_all_have(self._cluster, self.acknowledged)


def is_repairing(daemon: Daemon) -> bool:
    status = daemon.ask("status")
    return status is None or status["evidence"]["healing"] is not None


def await_repair(cluster: Cluster) -> None:
    cluster.wait_healthy()
    until(lambda: not any(is_repairing(daemon) for daemon in cluster.daemons), "all have healed")


def corrupt_log(log: Path, random: Random, *, older: Files, foreign: Files) -> None:
    """Some kinds of corruption take their bytes from the older or the foreign files."""
    case = Case(UNKNOWN, frozenset(), files_in(log), [older], foreign)
    name, corrupt = random.choice([*random.choice(KINDS)(case, random)])
    print(f"{log}: {name}")
    corrupted = corrupt(case.files)
    for each in case.files.keys() - corrupted.keys():
        (log.parent / each).unlink()
    for each, data in corrupted.items():
        if case.files[each] != data:
            (log.parent / each).write_bytes(data)


def test_a_log_is_corrupted_while_another_node_is_down(workdir, timeouts, sized, pytestconfig):
    random = Random(pytestconfig.option.seed)
    with new_cluster(workdir, raft=timeouts) as cluster:
        cluster.form()
        for number in range(sized(2, 20, 100)):
            older = files_in(log_of(cluster.daemons[number % 3]))
            victim, away, _ = random.sample(cluster.daemons, 3)
            with Load(cluster) as load:
                load.await_more(random.randint(1, 100))
                with faults.kill(away):
                    with faults.kill(victim):
                        foreign = files_in(log_of(away))
                        corrupt_log(log_of(victim), random, older=older, foreign=foreign)
                    with suppress(AssertionError):  # The victim may have to wait for the third.
                        load.await_more(1, AWAY_SECONDS)
                await_repair(cluster)
            load.assert_nothing_is_lost()


def test_all_daemons_are_killed_at_once(workdir, timeouts, sized, pytestconfig):
    random = Random(pytestconfig.option.seed)
    with new_cluster(workdir, raft=timeouts) as cluster:
        cluster.form()
        for _ in range(sized(2, 20, 100)):
            with Load(cluster) as load:
                time.sleep(random.uniform(0.05, 1.5))
                with killed(cluster.daemons):
                    pass
                await_repair(cluster)
            load.assert_nothing_is_lost()

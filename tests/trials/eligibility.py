"""Services move to an eligible node, as a client sees it on real daemons in network namespaces.

    python -m tests.trials.eligibility [--count 20] [KIND ...]

Each trial has a fresh cluster, since a node that has just failed is treated differently. The table
shows the time until the right node served the client. A trial fails if that takes longer than
allowed, or if two services ever ran at once.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, TypeAlias

from attrs import frozen

from nefia.guard.linux.syscalls import boottime
from tests.end_to_end.sites import CLIENT_SIDE, Site
from tests.lab import recording_service, web_service
from tests.lab.daemon import Daemon
from tests.opened import Opened
from tests.trials.failovers import Run, guard_of, overlaps_of, runs_in
from tests.waiting import until

VIRTUAL_IP = "192.0.2.10"
QUICK = {"check_interval": "250ms", "check_timeout": "250ms"}
WITNESS = {"cluster": {"may_lead": False}}
PREFERRED = {"priority": 100}
SETTLED = "a healthy cluster, and a client that is served by its leader"
LOOK_SECONDS = 0.05
KILLS = 20
FLAPS, FLAPS_EVERY_SECONDS = 36, 17.0
FLAP_SECONDS = 1.0

_random = Random()


@frozen
class Answer:
    """One answer to the client. `at` is in seconds on CLOCK_BOOTTIME, and `pid` is the server's."""

    at: float
    node_id: str
    pid: int


class Scene(Opened):
    """A site whose leader has a virtual IP and a web server, which a client polls.

    A third service records when it runs: see `recording_service`.
    """

    def __init__(self, directory: Path, *nodes: dict[str, Any]) -> None:
        self._directory = directory
        self._lives = directory / "lives"
        self._answers = directory / "answers"
        self._lives.mkdir()
        services = self._services()
        self._site = Site(directory, [{"services": services} | node for node in nodes])

    def open(self, stack: ExitStack) -> None:
        self.site = stack.enter_context(self._site)
        self.cluster = self.site.cluster.form()
        ask = (sys.executable, "-I", "-S", web_service.__file__, "ask", VIRTUAL_IP)
        self.site.outside.keep(*ask, output=self._answers)

    def _services(self) -> list[dict[str, Any]]:
        python = [sys.executable, "-I", "-S"]
        unfit = f'test ! -e "{self._directory}/$NEFIA_NODE_ID.unfit"'
        return [
            {
                "name": "address",
                "kind": "address",
                "address": f"{VIRTUAL_IP}/24",
                "interface": CLIENT_SIDE,
                "can_run": ["sh", "-c", unfit],
                "can_run_failures": 1,  # The default would wait for up to 6 s on purpose.
            },
            {
                "name": "life",
                "kind": "command",
                "run": [*python, recording_service.__file__, str(self._lives), "polite"],
            },
            {
                "name": "web",
                "kind": "command",
                "run": [*python, web_service.__file__, "serve"],
                "check": ["curl", "-fsS", f"http://{VIRTUAL_IP}/"],
                "on_failure": "yield",
                **QUICK,
            },
        ]

    def say_unfit(self, daemon: Daemon) -> None:
        """Make the node's `can_run` fail from now on."""
        (self._directory / f"{daemon.node_id}.unfit").touch()

    def settle(self) -> tuple[Daemon, Answer]:
        """Wait for a healthy leader that serves, and return it with the client's last answer."""
        found: tuple[Daemon, Answer] = until(self._settled, SETTLED)
        time.sleep(_random.uniform(0.1, 0.6))  # Let the fault fall anywhere between two heartbeats.
        return found

    def _settled(self) -> tuple[Daemon, Answer] | None:
        time.sleep(LOOK_SECONDS)  # Polling takes CPU time from the daemons.
        leader = self.cluster.leader()
        status = leader.ask("status") if leader else None
        answers = self.answers(boottime() - 2 * LOOK_SECONDS)
        # Until all its services run, a leader that has failed recently yields to any node that has
        # not.
        all_run = status and all(each["state"] == "running" for each in status["services"])
        if leader and status and status["healthy"] and all_run and answers:
            return (leader, answers[-1]) if answers[-1].node_id == leader.node_id else None
        return None

    def answers(self, after: float = 0.0) -> list[Answer]:
        """Return the answers after that moment, in order."""
        found = []
        for line in self._answers.read_text().splitlines(keepends=True):
            if line.endswith("\n"):
                at, node_id, pid = line.split()
                found.append(Answer(float(at), node_id, int(pid)))
        return [answer for answer in found if answer.at > after]

    def served_after(self, at: float, by: Sequence[Daemon]) -> float:
        """Return the seconds from `at` until one of these nodes has served the client."""
        names = {daemon.node_id for daemon in by}

        def first() -> Answer | None:
            return next((each for each in self.answers(at) if each.node_id in names), None)

        answer: Answer = until(first, f"the client is served by {names}")
        return answer.at - at

    def others(self, *left_out: Daemon) -> list[Daemon]:
        return [daemon for daemon in self.cluster.daemons if daemon not in left_out]

    def undo_faults(self) -> None:
        """Undo a trial's faults. The cluster still remembers them."""
        for daemon in self.cluster.daemons:
            if daemon not in self.cluster.running:
                daemon.start()
            self.site.set_cable(daemon, "up")
            self.site.host_of(daemon).run("ip", "link", "set", CLIENT_SIDE, "up")
        leader, _ = self.settle()
        for daemon in self.cluster.daemons:
            leader.call("resume", id=daemon.node_id)

    def runs(self, since: float = 0.0) -> list[Run]:
        """Return the runs of the recording service that began after that moment."""
        return [run for run in runs_in(self._lives) if run.began > since]

    def overlaps(self) -> tuple[str, ...]:
        """Wait until a single service runs, and return the overlaps so far."""
        until(lambda: sum(run.lives_on for run in self.runs()) == 1, "one service runs")
        return overlaps_of(self.runs())


# Ways in which a node becomes ineligible.


def _take_down(scene: Scene, daemon: Daemon) -> None:
    scene.site.host_of(daemon).run("ip", "link", "set", CLIENT_SIDE, "down")


def _pull_cable(scene: Scene, daemon: Daemon) -> None:
    scene.site.set_cable(daemon, "down")


def _fail_can_run(scene: Scene, daemon: Daemon) -> None:
    scene.say_unfit(daemon)


def _stop_guard(scene: Scene, daemon: Daemon) -> None:
    """A frozen guard is soon replaced, so `can_run` has to fail too for a lasting effect."""
    guard = guard_of(daemon)
    assert guard is not None
    os.kill(guard, signal.SIGSTOP)
    scene.say_unfit(daemon)


WAYS = (_take_down, _pull_cable, _stop_guard, _fail_can_run)

# The trials. Each returns the seconds until the right node served the client.


def lose_clients(scene: Scene) -> float:
    leader, _ = scene.settle()
    at = boottime()
    _random.choice((_take_down, _pull_cable))(scene, leader)
    return scene.served_after(at, scene.others(leader))


def freeze_server(scene: Scene) -> float:
    leader, answer = scene.settle()
    at = boottime()
    os.kill(answer.pid, signal.SIGSTOP)
    return scene.served_after(at, scene.others(leader))


def leave_one(scene: Scene) -> float:
    """Leave only one node eligible. The last node is a witness."""
    leader, _ = scene.settle()
    *able, _witness = scene.others(leader)
    fit = _random.choice(able)
    at = boottime()
    for daemon in {leader, *able} - {fit}:
        _random.choice(WAYS)(scene, daemon)
    return scene.served_after(at, [fit])


def freeze_successor(scene: Scene) -> float:
    """The lead goes to the second node, which does not know yet that its guard is frozen."""
    time.sleep(_random.uniform(0, 2))  # Let the fault fall anywhere between two questions to it.
    leader, _ = scene.settle()
    successor, last = scene.others(leader)
    at = boottime()
    _stop_guard(scene, successor)
    _take_down(scene, leader)
    return scene.served_after(at, [last])


def drain(scene: Scene) -> float:
    leader, _ = scene.settle()
    at = boottime()
    leader.call("drain", id=leader.node_id)
    return scene.served_after(at, scene.others(leader))


def preferred_returns(scene: Scene) -> float:
    """The first node is preferred, and must lead again after a restart."""
    leader, _ = scene.settle()
    preferred = scene.cluster.daemons[0]
    assert leader is preferred
    at = boottime()
    leader.kill()
    scene.served_after(at, scene.others(leader))
    at = boottime()
    leader.start()
    return scene.served_after(at, [leader])


def drained_has_newest(scene: Scene) -> float:
    """The only node with the newest entries leads although drained, until another has them too."""
    leader, _ = scene.settle()
    drained, late = scene.others(leader)
    led_before = drained.log_text.count("leadership_begins")
    leader.call("drain", id=drained.node_id)
    late.kill()
    newest = leader.call("queue_push", payload="newest")["task"]["id"]
    leader.kill()
    # A starting node copies the newest entries from the voters that it reaches within a heartbeat
    # timeout, and could then lead itself.
    drained.pause()
    try:
        late.start()
        until(lambda: (late.ask("status") or {}).get("state") == "Candidate", "it campaigns")
    finally:
        at = boottime()
        drained.resume()
    seconds = scene.served_after(at, [late])
    assert drained.log_text.count("leadership_begins") > led_before
    assert late.call("queue_get", id=newest)["task"]["payload"] == "newest"
    runs = until(lambda: scene.runs(at), "the service has written that it lives")
    assert {run.node_id for run in runs} == {late.node_id}
    return seconds


def kill_others(scene: Scene, kills: int = KILLS) -> float:
    """Return the longest outage. The drained node must run no service until it is resumed."""
    leader, _ = scene.settle()
    drained = scene.others(leader)[0]
    leader.call("drain", id=drained.node_id)
    drained_at, longest = boottime(), 0.0
    for _ in range(kills):
        leader, _ = scene.settle()
        at = boottime()
        leader.kill()
        longest = max(longest, scene.served_after(at, scene.others(leader)))
        leader.start()
    leader, _ = scene.settle()
    assert drained.node_id not in {run.node_id for run in scene.runs(drained_at)}
    leader.call("resume", id=drained.node_id)
    at = boottime()
    leader.call("transfer_leader", to=drained.node_id)
    scene.served_after(at, [drained])
    return longest


def flap(scene: Scene, times: int = FLAPS, every: float = FLAPS_EVERY_SECONDS) -> float:
    """Return how often the services moved while the preferred node's interface flapped."""
    preferred, _ = scene.settle()
    for _ in range(times):
        scene.site.set_cable(preferred, "down")
        time.sleep(FLAP_SECONDS)
        scene.site.set_cable(preferred, "up")
        time.sleep(every - FLAP_SECONDS)
    nodes = [run.node_id for run in scene.runs()]
    return sum(one != other for one, other in pairwise(nodes))


Trial: TypeAlias = Callable[[Scene], float]


@frozen
class Kind:
    """`limit` is the largest allowed result of the trial, in `unit`."""

    title: str
    trial: Trial
    limit: float = math.inf
    nodes: tuple[dict[str, Any], ...] = ({}, {}, {})
    unit: str = "s"
    once: bool = False


KINDS = {
    "clients": Kind("the leader's side to the clients is down", lose_clients, 3.0),
    "frozen": Kind("its web server is frozen", freeze_server, 3.0),
    "one": Kind("one node can serve, beside a witness", leave_one, 5.0, ({}, {}, {}, WITNESS)),
    "successor": Kind(
        "the successor's guard is frozen", freeze_successor, 5.0, (PREFERRED, {"priority": 50}, {})
    ),
    "drain": Kind("`drain` of the leader", drain, 0.5),
    "newest": Kind("a drained node alone has the newest entries", drained_has_newest),
    "preferred": Kind(
        "the preferred node comes back", preferred_returns, 30.0, (PREFERRED, {}, {})
    ),
    "kills": Kind("20 kills of others than a drained node", kill_others, once=True),
    "flapping": Kind(
        "the preferred node's interface fails every 17 s for ten minutes",
        flap,
        6,
        (PREFERRED, {}, {}),
        "moves",
        once=True,
    ),
}


@frozen
class Outcome:
    """`error` names the overlaps or the condition that was not met, and is empty on success."""

    value: float
    error: str


def attempt(kind: Kind) -> Outcome:
    """Run one trial on a fresh cluster."""
    with tempfile.TemporaryDirectory(prefix="nefia-") as workdir:
        try:
            with Scene(Path(workdir), *kind.nodes) as scene:
                value = kind.trial(scene)
                return Outcome(value, "; ".join(scene.overlaps()))
        except AssertionError as error:
            where = traceback.extract_tb(error.__traceback__)[-1]
            return Outcome(math.inf, str(error) or f"{where.name}: {where.line}")


def row(kind: Kind, outcomes: Sequence[Outcome]) -> str:
    values = [outcome.value for outcome in outcomes]
    median, worst = statistics.median(values), max(values)
    limit = "" if math.isinf(kind.limit) else f"{kind.limit:g} {kind.unit}"
    failed = sum(bool(outcome.error) for outcome in outcomes)
    return (
        f"| {kind.title} | {len(outcomes)} | {failed} "
        f"| {median:.2f} {kind.unit} | {worst:.2f} {kind.unit} | {limit} |"
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.eligibility")
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--count", type=int, default=20, help="of each kind but the long ones")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print("| what happens | trials | failed | median | worst | allowed |")
    print("|---|---|---|---|---|---|", flush=True)
    is_well = True
    for kind in [KINDS[name] for name in options.kinds or KINDS]:
        outcomes = []
        for _ in range(1 if kind.once else options.count):
            outcomes.append(attempt(kind))
            print(outcomes[-1], file=sys.stderr, flush=True)
        print(row(kind, outcomes), flush=True)
        is_well = is_well and all(
            outcome.value <= kind.limit and not outcome.error for outcome in outcomes
        )
    return 0 if is_well else 1


if __name__ == "__main__":
    sys.exit(main())

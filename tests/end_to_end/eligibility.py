"""Services move to an eligible node, as a client sees it on real daemons in network namespaces.

Each trial undoes its faults, which the cluster still remembers.
"""

import os
import random
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from attrs import frozen

from tests.lab import faults, web_service
from tests.lab.faults import drain
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.network import BACKBONE, VIRTUAL_IP
from tests.lab.recorder import Recorder, moves_of, overlaps_of
from tests.lab.services import virtual_ip, web_server
from tests.lab.site import Site
from tests.opened import Opened
from tests.waiting import until

QUICK = {"check_interval": "250ms", "check_timeout": "250ms"}
WITNESS = {"cluster": {"may_lead": False}}
PREFERRED = {"priority": 100}
SETTLED = "a healthy cluster, and a client that is served by its leader"
LOOK_SECONDS = 0.05
FLAPS_EVERY_SECONDS = 17.0
FLAP_SECONDS = 1.0


@frozen
class Answer:
    """One answer to the client. `at` is on the monotonic clock, and `pid` is the server's."""

    at: float
    node_id: str
    pid: int


class Scene(Opened):
    """A site whose leader has a virtual IP and a web server, which a client polls.

    `nodes` has each machine's own settings. The scene fails if a service ever ran twice at once.
    """

    def __init__(self, directory: Path, *nodes: dict[str, Any]) -> None:
        self.site = Site(directory, namespaces(raft={}), count=len(nodes), backbone=BACKBONE)
        self._nodes = nodes
        self._answers = directory / "answers"

    def open(self, stack: ExitStack) -> None:
        site = stack.enter_context(self.site)
        self.recorder = Recorder(site.directory)
        for machine, settings in zip(site.machines, self._nodes, strict=True):
            machine.configure(**settings)
        can_run = {
            "can_run": ["sh", "-c", f'test ! -e "{site.directory}/$NEFIA_NODE_ID.unfit"'],
            "can_run_failures": 1,  # The default would wait for up to 6 s on purpose.
        }
        check = {"check": ["curl", "-fsS", f"http://{VIRTUAL_IP}/"], "on_failure": "yield", **QUICK}
        site.form(virtual_ip() | can_run, self.recorder.service(), web_server() | check)
        ask = (sys.executable, "-I", "-S", web_service.__file__, "ask", VIRTUAL_IP)
        site.add_client(VIRTUAL_IP, web_service.PORT).host.keep(*ask, output=self._answers)
        stack.callback(self._assert_no_overlap)

    def _assert_no_overlap(self) -> None:
        until(lambda: len(self.recorder.alive()) == 1, "one service runs")
        overlaps = overlaps_of(self.recorder.runs())
        assert not overlaps, overlaps

    def settle(self) -> tuple[Machine, Answer]:
        """Wait for a healthy leader that serves, and return it with the client's last answer."""
        found: tuple[Machine, Answer] = until(self._settled, SETTLED)
        time.sleep(random.uniform(0.1, 0.6))  # Let the fault fall anywhere between two heartbeats.
        return found

    def _settled(self) -> tuple[Machine, Answer] | None:
        time.sleep(LOOK_SECONDS)  # Polling takes CPU time from the daemons.
        self.site.cluster.wait_healthy()
        # Until all its services run, a leader that has failed recently yields to any other node.
        leader = self.site.serving()
        answers = self.answers(time.monotonic() - 2 * LOOK_SECONDS)
        if answers and answers[-1].node_id == leader.node_id:
            return leader, answers[-1]
        return None

    def answers(self, after: float = 0.0) -> list[Answer]:
        """Return the answers after that moment, in order."""
        found = []
        for line in self._answers.read_text().splitlines(keepends=True):
            if line.endswith("\n"):
                at, node_id, pid = line.split()
                found.append(Answer(float(at), node_id, int(pid)))
        return [answer for answer in found if answer.at > after]

    def served_after(self, at: float, by: Sequence[Machine]) -> float:
        """Return the seconds from `at` until one of these nodes has served the client."""
        names = {machine.node_id for machine in by}

        def first() -> Answer | None:
            return next((each for each in self.answers(at) if each.node_id in names), None)

        answer: Answer = until(first, f"the client is served by {names}")
        return answer.at - at


# Ways in which a node becomes ineligible, like `faults.pulled_cable`.


@contextmanager
def _link_down(machine: Machine) -> Iterator[None]:
    """Unlike a pulled cable, this also removes the routes."""
    machine.run("ip", "link", "set", "eth0", "down")
    yield
    machine.run("ip", "link", "set", "eth0", "up")


@contextmanager
def _failing_can_run(machine: Machine) -> Iterator[None]:
    mark = machine.directory.with_name(f"{machine.node_id}.unfit")
    mark.touch()
    yield
    mark.unlink()


@contextmanager
def _frozen_guard(machine: Machine) -> Iterator[None]:
    """A frozen guard is soon replaced, so `can_run` has to fail too for a lasting effect."""
    with faults.freeze_guard(machine), _failing_can_run(machine):
        yield


WAYS = (_link_down, faults.pulled_cable, _frozen_guard, _failing_can_run)

# The trials. Most return the seconds until the right node served the client.


def lose_clients(scene: Scene) -> float:
    leader, _ = scene.settle()
    at = time.monotonic()
    with random.choice((_link_down, faults.pulled_cable))(leader):
        return scene.served_after(at, scene.site.others(leader))


def freeze_server(scene: Scene) -> float:
    leader, answer = scene.settle()
    at = time.monotonic()
    os.kill(answer.pid, signal.SIGSTOP)
    return scene.served_after(at, scene.site.others(leader))


def leave_one(scene: Scene) -> float:
    """Leave only one node eligible. The last node is a witness."""
    leader, _ = scene.settle()
    *able, _witness = scene.site.others(leader)
    fit = random.choice(able)
    at = time.monotonic()
    with ExitStack() as stack:
        for machine in {leader, *able} - {fit}:
            stack.enter_context(random.choice(WAYS)(machine))
        return scene.served_after(at, [fit])


def freeze_successor(scene: Scene) -> float:
    """The lead goes to the second node, which does not know yet that its guard is frozen."""
    time.sleep(random.uniform(0, 2))  # Let the fault fall anywhere between two questions to it.
    leader, _ = scene.settle()
    successor, last = scene.site.others(leader)
    at = time.monotonic()
    with _frozen_guard(successor), _link_down(leader):
        return scene.served_after(at, [last])


def drain_leader(scene: Scene) -> float:
    leader, _ = scene.settle()
    with drain(leader) as at:
        return scene.served_after(at, scene.site.others(leader))


def preferred_returns(scene: Scene) -> float:
    """The first node is preferred, and must lead again after a restart."""
    leader, _ = scene.settle()
    assert leader is scene.site.machines[0], "the preferred node does not lead"
    with faults.kill(leader) as killed_at:
        scene.served_after(killed_at, scene.site.others(leader))
        at = time.monotonic()
    return scene.served_after(at, [leader])


def drained_has_newest(scene: Scene) -> float:
    """The only node with the newest entries leads although drained, until another has them too."""
    leader, _ = scene.settle()
    drained, late = scene.site.others(leader)
    led_before = drained.log_text.count("leadership_begins")
    with drain(drained):
        late.kill()
        newest = leader.call("queue_push", payload="newest")["task"]["id"]
        with faults.kill(leader):
            # A starting node copies the newest entries from the voters that it reaches within a
            # heartbeat timeout, and could then lead itself.
            with faults.freeze(drained):
                late.start()
                until(lambda: (late.ask("status") or {}).get("state") == "Candidate", "a campaign")
                at = time.monotonic()
            seconds = scene.served_after(at, [late])
            assert drained.log_text.count("leadership_begins") > led_before, "it has not led"
            assert late.call("queue_get", id=newest)["task"]["payload"] == "newest"
            runs = until(lambda: scene.recorder.runs(at), "the service has written that it lives")
            assert {run.node_id for run in runs} == {late.node_id}, runs
    return seconds


def kill_others(scene: Scene, kills: int) -> None:
    """The drained node must run no service until it is resumed."""
    leader, _ = scene.settle()
    drained = scene.site.others(leader)[0]
    with drain(drained) as drained_at:
        for _ in range(kills):
            with faults.kill(leader) as at:
                scene.served_after(at, scene.site.others(leader))
            leader, _ = scene.settle()
        nodes = {run.node_id for run in scene.recorder.runs(drained_at)}
        assert drained.node_id not in nodes, "the drained node has run the service"
    with faults.switchover(leader, to=drained) as at:
        scene.served_after(at, [drained])


def flap(scene: Scene, times: int) -> int:
    """Return how often the services moved while the preferred node's interface flapped."""
    preferred, _ = scene.settle()
    for _ in range(times):
        with faults.pulled_cable(preferred):
            time.sleep(FLAP_SECONDS)
        time.sleep(FLAPS_EVERY_SECONDS - FLAP_SECONDS)
    return moves_of(scene.recorder.runs())

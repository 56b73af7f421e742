"""The daemon simulator with clients of the key-value store (`--kind kv`).

A client acts as a service's process that escapes its stop: it goes on writing under its term, on
any node, and ignores some of its refusals. Now and then it is replaced by a process of the present
term. Versions and tokens come from one counter, so nobody claims tasks here.
"""

from __future__ import annotations

from functools import partial

import trio
from attrs import evolve

from tests.simulation import daemon_simulator
from tests.simulation.checkers import require
from tests.simulation.daemon_clients import CALL_TIMEOUT_SECONDS, Client
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.daemon_world import World
from tests.simulation.history import Json
from tests.simulation.kv_model import SERVICE_START, KvModel, repeated_versions
from tests.simulation.report import Report

KEYS = ("a", "b", "c")
WEIGHTS = {"kv_get": 3, "kv_put": 5, "kv_delete": 1}
RESTART_CHANCE = 0.1
CONDITION_CHANCE = 0.5
UNFENCED_CHANCE = 0.2


class KvClient(Client):
    def __init__(self, world: World, number: int) -> None:
        super().__init__(world, number)
        self._term: int | None = None
        self._versions = dict.fromkeys(KEYS, 0)
        """The version that it has last seen of each key."""

    async def run(self, shared: dict[str, list[str]]) -> None:
        random = self._random
        while not self.done:
            await trio.sleep(random.expovariate(self._world.scenario.client_rate))
            if self._term is None or random.random() < RESTART_CHANCE:
                self._restart()
            action = random.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
            args = self._kv_args(action)
            if (answer := await self._do(action, args)) is not None:
                self._note(action, args, answer)

    def _restart(self) -> None:
        """Take the term of a service that runs, if one does."""
        recorder = self._world.recorder
        for life in self._world.services.lives.running()[:1]:
            self._term = life.term
            number = recorder.called(self.name, SERVICE_START, {"term": life.term})
            recorder.answered(number, {"ok": True, "result": {}})

    def _kv_args(self, action: str) -> dict[str, Json]:
        random = self._random
        key = random.choice(KEYS)
        args: dict[str, Json] = {"key": key}
        if action == "kv_get":
            return args | {"forward": self._forward}
        if action == "kv_put":
            args["value"] = f"{self.name}.{self._count}"
        if random.random() < CONDITION_CHANCE:
            args["if_version"] = self._versions[key]
        if self._term is not None and random.random() >= UNFENCED_CHANCE:
            args["term"] = self._term
        return args

    def _note(self, action: str, args: dict[str, Json], answer: Json) -> None:
        code = "ok" if answer["ok"] else answer["error"]["code"]
        condition = " with a version" if "if_version" in args else ""
        self._world.journal.count(f"{action}{condition}: {code}")
        if code == "ok":
            self._versions[args["key"]] = (
                0 if action == "kv_delete" else answer["result"]["version"]
            )
        elif code == "not_found":
            self._versions[args["key"]] = 0
        elif code == "lease_lost":
            is_over = max(self._world.checkers.leaders) > args["term"]
            require(is_over, f"a write of term {args['term']} is refused, though no other began")
            if self._random.random() < 0.5:
                self._restart()


class KvSimulation(Simulation):
    client_class = KvClient

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        super().__init__(evolve(scenario, workers=0), report, journal)

    async def _read_all(self, world: World, shared: dict[str, list[str]]) -> None:
        for key in KEYS:
            leader = await world.new_leader()
            await world.call(leader, "reader", "kv_get", {"key": key}, CALL_TIMEOUT_SECONDS)

    def _judge(self, world: World) -> None:
        super()._judge(world)
        repeated = repeated_versions(world.recorder.history)
        require(not repeated, f"these values or versions were issued twice: {repeated}")
        self._check(KvModel(), world)


simulate = partial(daemon_simulator.simulate, of=KvSimulation)

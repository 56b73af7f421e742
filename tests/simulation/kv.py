"""The daemon simulator with clients of the key-value store (`--kind kv`).

A client acts as a service's process that escapes its stop: it goes on writing under its term, on
any node, and ignores some of its refusals. Now and then it is replaced by a process of the present
term. Versions and tokens come from one counter, so nobody claims tasks here.

Most clients write as `nefia.Client` does, in slots. They fork, their attempts are delayed until
after later writes, and they repeat a write of unknown outcome under its id. In some runs the nodes
begin at the previous feature level, and are upgraded one by one.
"""

from copy import deepcopy
from functools import partial
from itertools import count
from random import Random

import trio
from attrs import evolve

from nefia.api.kv import KvDelete, KvPut
from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.client.attempts import IdleSlots, SlotAttempts
from tests.simulation import daemon_simulator
from tests.simulation.checkers import require
from tests.simulation.daemon_clients import (
    CALL_TIMEOUT_SECONDS,
    FINAL_ERRORS,
    RETRY_SECONDS,
    Client,
)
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
SLOTS_CHANCE = 0.8
FORK_CHANCE = 0.05
DELAY_CHANCE = 0.1
DUPLICATE_CHANCE = 0.5
MAX_DELAY_SECONDS = 3.0
REPEAT_CHANCE = 0.3
MAX_ATTEMPTS = 6
MIXED_CHANCE = 0.4
WRITES = {"kv_put": KvPut, "kv_delete": KvDelete}


class UpgradedWorld(World):
    """A cluster in which the nodes in `older` have the previous release's feature level."""

    def __init__(self, nursery: trio.Nursery, scenario: Scenario, journal: Journal) -> None:
        super().__init__(nursery, scenario, journal)
        self.older = set(self.names if _is_mixed(scenario) else ())
        self.pids = count(1)

    def level_of(self, name: str) -> int:
        return OLDEST_LEVEL if name in self.older else super().level_of(name)

    async def upgrade_all(self) -> None:
        for name in sorted(self.older):
            await trio.sleep(self.random.uniform(0, self.scenario.seconds / (len(self.names) + 1)))
            self.older.remove(name)
            self.journal.record(name, "is upgraded")
            self.journal.count("nodes upgraded")
            self.bring_down(name)
            self.revive_later(name)


def _is_mixed(scenario: Scenario) -> bool:
    return Random(f"versions {scenario.seed}").random() < MIXED_CHANCE


class Process:
    """The slots of one process of a client, as `nefia.Client` has them."""

    def __init__(self, world: UpgradedWorld) -> None:
        self.pid = next(world.pids)
        names = count()
        self.slots = IdleSlots(lambda: f"p{self.pid}-{next(names)}", lambda: self.pid)

    def forked(self, world: UpgradedWorld) -> Process:
        """Return a child that has a copy of this process's memory."""
        child = Process(world)
        child.slots._idle = deepcopy(self.slots._idle)
        return child


class KvClient(Client):
    _world: UpgradedWorld

    def __init__(self, world: UpgradedWorld, number: int) -> None:
        super().__init__(world, number)
        self._processes = [Process(world)] if self._random.random() < SLOTS_CHANCE else []
        """A parent and its newest child, which take turns. A client without any uses no slots."""
        self._unknown: list[tuple[str, dict[str, Json], str]] = []
        """The writes that have ended with OutcomeUnknown, each with its request id."""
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
            if not self._processes or action not in WRITES:
                answer = await self._do(action, args)
            elif self._unknown and random.random() < REPEAT_CHANCE:
                action, args, request_id = self._unknown.pop(0)
                self._world.journal.count("writes repeated under their id")
                answer = await self._write(action, args, request_id)
            else:
                answer = await self._write(action, args, None)
            if answer is not None:
                self._note(action, args, answer)

    def _any_process(self) -> Process:
        if self._random.random() < FORK_CHANCE:
            self._processes[1:] = [self._processes[0].forked(self._world)]
            self._world.journal.count("clients forked")
        return self._random.choice(self._processes)

    async def _write(self, action: str, args: dict[str, Json], request_id: str | None) -> Json:
        """Write as `nefia.Client` does. Return the final answer, or None if there is none."""
        self._count += 1
        last = self._random.randint(1, MAX_ATTEMPTS)
        said = None
        try:
            with SlotAttempts(WRITES[action](**args), request_id, self._any_process().slots) as it:
                for number in count(1):
                    said = await self._attempt(it)
                    if said["ok"]:
                        return said
                    it.raise_if_final(NefiaError.from_json(said["error"]), is_last=number == last)
                    await trio.sleep(self._random.uniform(*RETRY_SECONDS))
        except OutcomeUnknown as error:
            self._unknown.append((action, args, error.details["request_id"]))
        except NefiaError as error:
            if error.code in FINAL_ERRORS:
                return said
        return None

    async def _attempt(self, attempts: SlotAttempts) -> Json:
        world, random = self._world, self._random
        unknown = {"ok": False, "error": OutcomeUnknown("no answer").to_json()}
        if not world.up:
            return unknown
        name = random.choice(sorted(world.up))
        request = attempts.request_in_slot
        args = request.params() | {"request_id": attempts.request_id, "forward": True}
        if "slot" in args:
            world.journal.count("attempts in a slot")
        call = partial(world.call, name, self.name, request.action, args, CALL_TIMEOUT_SECONDS)
        if random.random() < DELAY_CHANCE:
            world.nursery.start_soon(self._later, name, call, "attempts delayed")
            return unknown
        said = await call()
        if said and said["ok"] and "slot" in args:
            # No client sees the copy's answer, so the history shows whatever effect it has.
            copy = partial(world.serve, name, {"action": request.action, **args})
            if random.random() < DUPLICATE_CHANCE:
                world.nursery.start_soon(self._later, name, copy, "writes duplicated")
        return said or unknown

    async def _later(self, name: str, send, counted: str) -> None:
        await trio.sleep(self._random.uniform(0, MAX_DELAY_SECONDS))
        if name in self._world.up and not self.done:
            self._world.journal.count(counted)
            with trio.move_on_after(CALL_TIMEOUT_SECONDS):
                await send()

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
        if _is_mixed(scenario):  # An older node could not be added once the level has risen.
            scenario = evolve(scenario, voters=scenario.size, changes=())
        super().__init__(evolve(scenario, workers=0), report, journal)

    def _new_world(self, nursery: trio.Nursery) -> World:
        return UpgradedWorld(nursery, self.scenario, self.journal)

    async def _form(self, world: UpgradedWorld) -> None:
        await super()._form(world)
        world.nursery.start_soon(world.upgrade_all)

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

"""The daemon simulator with clients that send any action with arbitrary values.

Clients may change the state as they like, so its contents are not checked. No node may crash, and
once the clients are gone all nodes must make progress and hold the same state.
"""

import json
from collections import deque
from random import Random
from typing import Any

import trio

from nefia.admin.actions.table import ACTIONS
from nefia.api.parameters import parameters_of, wire_type
from nefia.state.restore import encode_step
from tests.fuzz.states import TEXTS
from tests.simulation.checkers import require
from tests.simulation.daemon_faults import Faults
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.daemon_world import World
from tests.state.crafted import CRAFTED, SOUND
from tools.declarations import label

PAUSE_SECONDS = 0.05
CALL_TIMEOUT_SECONDS = 2.0
OPERATOR_ACTIONS = frozenset({"init", "add_peer", "remove_peer", "drain", "resume", "watch"})
"""The actions left out. A caller that may use them can legitimately break a cluster."""
USUAL = ("queue_push", "queue_claim", "queue_ack", "queue_fail", "session_open")
USUAL_CHANCE = 0.5
RESTORE_CHANCE = 0.03
STRANGE_CHANCE = 0.4
"""The chance that one parameter of a request gets an arbitrary value."""
GIVEN_CHANCE = 0.4
"""The chance that an optional parameter is given."""
MAX_KNOWN_IDS = 4

STRANGE: tuple[Any, ...] = (
    *(None, True, [], {}, {"a": [1, {"b": "\ud800"}]}, {"": {"a": ""}}),
    *(-1, 1_000, 2**53, 2**63 - 1, -(2**63), 2**64, 2**70, 1.5),
    *("0s", "8760h", "1000000h", "-1s", "x"),
    *TEXTS,
)
BY_NAME: dict[str, tuple[Any, ...]] = {
    "tasks": ([{"payload": 1}], [{"payload": "a", "key": "a"}, {"payload": None, "priority": 3}]),
    "to": ("n1", "n2", "n3"),
    "name": ("first", "second", "inner"),
}
BY_KIND: dict[str, tuple[Any, ...]] = {
    "integer": (1, 2, 3),
    "duration": ("1s", "5s", "30s"),
    "boolean": (True, False),
    "any JSON": (1, "text", {"a": [None]}),
    "map": ({}, {"a": "b"}),
    "string": ("a", "b", "default"),
}
"""Valid values, by the prefix of a parameter's kind."""


class HostileClient:
    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._random = Random(f"hostile {world.scenario.seed} {number}")
        self._actions = sorted(ACTIONS.keys() - OPERATOR_ACTIONS)
        self._sessions = deque(["0123456789abcdef"], MAX_KNOWN_IDS)
        self._has_ended = False

    async def run(self) -> None:
        """Call while the faults last."""
        with trio.move_on_after(self._world.scenario.seconds):
            await self._call_for_ever()
        self._has_ended = True

    async def require_end(self) -> None:
        """Call this once all is healed: some calls ignore a cancellation while a node is frozen."""
        has_ended = await self._world.wait_for(lambda: self._has_ended, CALL_TIMEOUT_SECONDS)
        require(has_ended, "all is healed, but a cancelled call does not end")

    async def _call_for_ever(self) -> None:
        random = self._random
        while True:
            await trio.sleep(random.expovariate(1 / PAUSE_SECONDS))
            if random.random() < RESTORE_CHANCE:
                for step in random.choice((SOUND, *CRAFTED.values())):
                    params = {"step": encode_step(step), "accept": ["present_state"]}
                    await self._send("snapshot_restore", params)
                continue
            action = random.choice(USUAL if random.random() < USUAL_CHANCE else self._actions)
            await self._send(action, self._parameters(action))

    def _parameters(self, action: str) -> dict[str, Any]:
        random = self._random
        values = {
            name: self._valid_value(action, name, label(parameter.type))
            for name, parameter in parameters_of(wire_type(ACTIONS[action])).items()
            if parameter.required or random.random() < GIVEN_CHANCE
        }
        if action == "queue_push" and random.random() < GIVEN_CHANCE:
            values = {"tasks": random.choice(BY_NAME["tasks"])}
        if values and random.random() < STRANGE_CHANCE:
            values[random.choice([*values])] = random.choice(STRANGE)
        return values

    def _valid_value(self, action: str, name: str, label: str) -> Any:
        if name == "id":
            return self._random.choice([*self._sessions] if "session" in action else "123")
        # The choices in a label such as "`pending` or `leased`".
        named = tuple(label.split("`")[1::2])
        kinds = (values for kind, values in BY_KIND.items() if label.startswith(kind))
        return self._random.choice(BY_NAME.get(name) or named or next(kinds, STRANGE))

    async def _send(self, action: str, params: dict[str, Any]) -> None:
        world = self._world
        name = self._random.choice(world.leaders() or sorted(world.up) or [""])
        if not name:
            return
        with trio.move_on_after(CALL_TIMEOUT_SECONDS):
            answer = json.loads(await world.serve(name, {**params, "action": action}))
            world.journal.count(f"hostile requests {'done' if answer['ok'] else 'refused'}")
            if answer["ok"] and action == "session_open":
                self._sessions.append(answer["result"]["session"]["id"])


class HostileSimulation(Simulation):
    async def _phases(self, world: World) -> None:
        await self._form(world)
        clients = [HostileClient(world, number) for number in range(self.scenario.clients)]
        with trio.move_on_after(self.scenario.seconds):
            async with trio.open_nursery() as fault_tasks:
                faults = Faults(world, fault_tasks)
                faults.start()
                for client in clients:
                    world.nursery.start_soon(client.run)
                await trio.sleep_forever()
        if not world.has_intact_quorum(world.names):
            self.journal.count("clusters left with too few whole logs")
            return
        self.report.recovery_timeouts = await self._recovers(world, faults.leave_a_quorum())
        await self._converges(world, faults)
        for client in clients:
            await client.require_end()
        for process in world.up.values():
            failed = process.machine.failed_index
            require(failed is None, f"entry {failed} could not be applied")
        world.checkers.lives_never_overlap(world.services.lives)

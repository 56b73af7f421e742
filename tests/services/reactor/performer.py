"""An outbox whose actions end when a test says so."""

import json
from collections.abc import Awaitable, Callable
from typing import Any, cast

import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.reactor import AlertConfig, ExecConfig
from nefia.node.node import Node
from nefia.services.reactor.events import parse_event
from nefia.services.reactor.outbox import Outbox
from nefia.services.reactor.rules import OUTBOX_QUEUE, ActionRequest, Rules
from nefia.state.commands import PushTasks
from nefia.state.records import Task
from tests.services.reactor.driving import EVENT, FakeNode, rule

ALERT, COMMAND = AlertConfig(max_attempts=3), ExecConfig(run=())


def ordered(
    node: FakeNode, count: int = 1, action: AlertConfig | ExecConfig = ALERT, name: str = "rule"
) -> None:
    """Put this many actions in the outbox."""
    rules = Rules([rule(action, name=name)])
    for number in range(count):
        tasks = rules.tasks(*parse_event(json.dumps(EVENT | {"id": str(number)})))
        node.driver.do(PushTasks(tasks))


class Performer:
    """Records each action, then calls `act`."""

    def __init__(self, act: Callable[[], Awaitable[dict[str, Any]]]) -> None:
        self.done: list[int] = []
        self.times: list[float] = []
        self._act = act

    async def __call__(self, request: ActionRequest, task: Task) -> dict[str, Any]:
        self.done.append(task.number)
        self.times.append(trio.current_time())
        return await self._act()


def begun(nursery: trio.Nursery, node: FakeNode, perform: Performer, worker: str = "n1") -> None:
    outbox = Outbox(cast("Node", node), TrioNodeClock(), worker, perform)
    outbox.add_targets(["rule:0"])
    nursery.start_soon(outbox.run)


def only(node: FakeNode) -> Task:
    [task] = node.tasks(OUTBOX_QUEUE)
    return task

"""A fake daemon whose queue is the real state machine, so that a real worker can drain it."""

import threading
import time
from pathlib import Path
from types import SimpleNamespace

from msgspec import json

from nefia.admin.actions.queue import QueueActions
from nefia.admin.actions.table import COMMANDS
from nefia.admin.views import Views
from nefia.api.parameters import json_bytes
from nefia.base.errors import NefiaError
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.state.commands import validate
from nefia.state.records import Task, unless_refused
from tests.cli.fake_daemon import FakeDaemon
from tests.state.dying import at_level


class QueueDaemon(FakeDaemon):
    """Time stands still, unless the test moves `driver`. A claim hardly waits."""

    def __init__(self, state_dir: Path) -> None:
        names = ("queue_push", "queue_exchange", "queue_extend", "queue_ack")
        actions = dict.fromkeys(names, self._perform)
        super().__init__(state_dir, is_exact=True, queue_get=self._get, **actions)
        self.driver = at_level()
        self.lock = threading.Lock()
        node = SimpleNamespace(replica=SimpleNamespace(feature_level=NEWEST_LEVEL))
        self._actions = QueueActions(SimpleNamespace(node=node), lambda claim: None)

    def _perform(self, request):
        action = COMMANDS[request.action]
        command = action.command(self._actions, request)
        try:
            validate(command)
            with self.lock:
                outcome = unless_refused(self.driver.do(command, request.request_id))
        except NefiaError as error:
            return error
        if request.wait_ms and not outcome.tasks:
            time.sleep(0.01)
        return json.decode(json_bytes(action.view(Views(0), request, outcome)))

    def _get(self, request):
        with self.lock:
            task = self.driver.machine.get_task(request.params.id)
        return json.decode(json_bytes({"task": Views(0).task(task)}))

    def push(self, payloads, **fields) -> None:
        with self.lock:
            for payload in payloads:
                self.driver.push(json.encode(payload), **fields)

    def tasks(self) -> list[Task]:
        with self.lock:
            return list(self.driver.machine.list_tasks(limit=1000)[0])

    def states(self) -> list[tuple[str, int]]:
        return [(task.state.value, task.attempt) for task in self.tasks()]

    def exchanges(self) -> list:
        return [each.params for each in self.requests if each.action == "queue_exchange"]

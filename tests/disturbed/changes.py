"""A trickle of changes that goes on while earlier ones hang."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from tests.disturbed.hubs import NefiaHubs
from tests.lab.cluster import all_tasks
from tests.lab.daemon import Daemon
from tests.lab.node import CALL_SECONDS
from tests.opened import Opened
from tests.waiting import repeating

CHANGE_SECONDS = 0.5


class Changes(Opened):
    """Pushes two tasks a second, through the node that served last."""

    def __init__(self, hubs: NefiaHubs) -> None:
        self._hubs = hubs
        self.sent = 0
        self.acknowledged: list[tuple[str, int]] = []
        """The id and payload of each task."""

    def open(self, stack: ExitStack) -> None:
        self._threads = stack.enter_context(ThreadPoolExecutor(int(CALL_SECONDS / CHANGE_SECONDS)))
        stack.enter_context(repeating(self._begin, CHANGE_SECONDS))

    def _begin(self) -> None:
        self.sent += 1
        self._threads.submit(self._push, self._hubs.owner, self.sent)

    def _push(self, daemon: Daemon, payload: int) -> None:
        if answer := daemon.ask("queue_push", CALL_SECONDS, payload=payload, forward=True):
            self.acknowledged.append((answer["task"]["id"], payload))


def tasks_of(daemon: Daemon) -> set[tuple[str, int]]:
    """Return the id and payload of each task that the node has applied."""
    return {(task["id"], task["payload"]) for task in all_tasks(daemon)}

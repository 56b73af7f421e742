"""A producer and workers that keep a queue as busy as they can, and a user beside them.

Each is a process with the real Python client. The producer numbers its tasks, and the workers mark
each number in shared memory, so a lost task shows although the state has long forgotten it.
"""

import logging
import multiprocessing
import time
from collections import deque
from contextlib import ExitStack
from multiprocessing.process import BaseProcess
from pathlib import Path

import nefia
from tests.opened import Opened
from tests.waiting import LIMIT_SECONDS, until

QUEUE = "sustained"
BATCH = 1000
LEASE_SECONDS = 5
CLIENT_SECONDS = 900.0
READ_AGAIN_SECONDS = 45.0
"""How long after its push a result is read a second time. The rest of 60 s is for an outage."""

_processes = multiprocessing.get_context("forkserver")


class Shared:
    """What the processes tell each other. Each value has one writer."""

    def __init__(self, most_tasks: int) -> None:
        self.has_run = _processes.RawArray("B", most_tasks)
        self.pushed = _processes.RawValue("q")
        """The number of tasks whose push was acknowledged."""
        self.read_again = _processes.RawValue("q")
        self.is_ending = _processes.RawValue("b")


def _client(socket: Path) -> nefia.Client:
    logging.getLogger("nefia").setLevel(logging.ERROR)  # Waits are expected here.
    return nefia.Client(socket, timeout=CLIENT_SECONDS)


def _produce(socket: Path, shared: Shared, has_keys: bool) -> None:
    """With keys, it ends once they have filled their half of the state."""
    client = _client(socket)
    for first in range(0, len(shared.has_run) - BATCH + 1, BATCH):
        if shared.is_ending.value:
            return
        numbers = range(first, first + BATCH)
        try:
            client.push_many(numbers, queue=QUEUE, keys=map(str, numbers) if has_keys else None)
        except nefia.Overloaded as error:
            if has_keys and not error.details.get("is_temporary"):
                return
            raise
        shared.pushed.value = first + BATCH


def _work(socket: Path, shared: Shared, result_bytes: int) -> None:
    result = "r" * (result_bytes - 2) if result_bytes else None

    def do(task: nefia.Task, _: nefia.Lease) -> object:
        if isinstance(task.payload, str):
            return task.payload
        shared.has_run[task.payload] = 1
        return result

    nefia.Worker(_client(socket), QUEUE, do, lease=LEASE_SECONDS).run()


def _use(socket: Path, shared: Shared, asks: bool) -> None:
    """Write to the store, and ask the busy queue for results. Any refusal ends the process."""
    client = _client(socket)
    asked: deque[tuple[float, nefia.Task]] = deque()
    while not shared.is_ending.value:
        client.kv.put("beside", str(time.time()))
        if asks:
            task = client.push(f"question {time.time()}", queue=QUEUE, priority=1)
            asked.append((time.monotonic(), task))
            assert client.wait(task).result == task.payload
        while asked and time.monotonic() > asked[0][0] + READ_AGAIN_SECONDS:
            pushed_at, task = asked.popleft()
            try:
                assert client.task(task.id).result == task.payload
                shared.read_again.value += 1
            except nefia.NotFound:
                assert time.monotonic() > pushed_at + 59, "a result has gone within its minute"
        time.sleep(0.2)


class QueueLoad(Opened):
    """The load on the daemon of `socket`. It ends by itself after `most_tasks`."""

    def __init__(
        self,
        socket: Path,
        most_tasks: int,
        *,
        workers: int = 1,
        result_bytes: int = 0,
        has_keys: bool = False,
    ) -> None:
        self._socket = socket
        self._result_bytes = result_bytes
        self.shared = Shared(most_tasks)
        self._producer = self._process(_produce, has_keys)
        self._user = self._process(_use, not has_keys)
        self.workers = [self._process(_work, result_bytes) for _ in range(workers)]

    def _process(self, target, option: object) -> BaseProcess:
        return _processes.Process(target=target, args=(self._socket, self.shared, option))

    def open(self, stack: ExitStack) -> None:
        stack.callback(self._kill_all)
        for process in (self._producer, self._user, *self.workers):
            process.start()

    def _kill_all(self) -> None:
        for process in (self._producer, self._user, *self.workers):
            if process.pid:
                process.kill()
                process.join()

    def kill_worker(self) -> None:
        """Kill the oldest worker, and start another."""
        killed = self.workers.pop(0)
        killed.kill()
        killed.join()
        self.workers.append(self._process(_work, self._result_bytes))
        self.workers[-1].start()

    @property
    def done(self) -> int:
        """The number of tasks that have run. It fails if any process has."""
        for process in (self._producer, self._user, *self.workers):
            assert not process.exitcode, "a client has failed, and has printed why"
        return bytes(self.shared.has_run).count(1)

    @property
    def has_ended(self) -> bool:
        return not self._producer.is_alive() and self.done >= self.shared.pushed.value

    def finish(self) -> None:
        """Stop pushing, and wait until every acknowledged task has run."""
        self.shared.is_ending.value = True
        while not self.has_ended:
            before = self.done
            until(
                lambda before=before: self.done > before or self.has_ended,
                "the acknowledged tasks run",
                seconds=2 * LIMIT_SECONDS,
                pause=0.5,
            )
        self._user.join(CLIENT_SECONDS)
        assert self._user.exitcode == 0
        assert 0 not in bytes(self.shared.has_run)[: self.shared.pushed.value]

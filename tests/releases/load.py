"""A producer and worker that keep a cluster busy while its nodes come and go."""

import threading
import time
from collections import Counter
from itertools import count, cycle

from nefia.base.errors import NefiaError
from tests.lab.cluster import all_tasks
from tests.releases.data import TRANSIENT
from tests.waiting import until

QUEUES = ("mail", "backup", "default")
PAUSE_SECONDS = 0.02


class _Stopped(Exception):
    pass


class Load(threading.Thread):
    """Retries each request with the same id, on one node after another, until it is answered."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.answered = []
        self.longest_silence = 0.0
        self._daemons = cycle(cluster.daemons)
        self._daemon = next(self._daemons)
        self._stopping = threading.Event()
        self._error = None
        self._asking = threading.Lock()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self.join()
        if self._error:
            raise self._error

    def run(self):
        try:
            for number in count():
                tasks = [{"payload": [number, queue], "queue": queue} for queue in QUEUES]
                self._ask("queue_push", tasks=tasks)
                task = self._ask("queue_claim", worker="load", lease="1h")["task"]
                action = "queue_fail" if number % 3 == 0 else "queue_ack"
                self._ask(action, id=task["id"], token=task["token"])
                self._ask("session_open", host=f"host-{number}")
        except _Stopped:
            pass
        except Exception as error:
            self._error = error

    def paused(self):
        """Return a context in which nothing is sent."""
        return self._asking

    def _ask(self, action, **params):
        time.sleep(PAUSE_SECONDS)
        with self._asking:
            return self._repeat(action, params)

    def _repeat(self, action, params):
        began = time.monotonic()
        params["request_id"] = f"load-{len(self.answered)}"
        while not self._stopping.is_set():
            try:
                answer = self._daemon.call(action, forward=True, **params)
            except NefiaError as error:
                if error.code not in TRANSIENT:
                    raise
                self._daemon = next(self._daemons)
                time.sleep(PAUSE_SECONDS)
            else:
                self.answered.append({"action": action, "params": params, "answer": answer})
                self.longest_silence = max(self.longest_silence, time.monotonic() - began)
                return answer
        raise _Stopped

    def goes_on(self, changes=40):
        """Wait until that many more changes are acknowledged."""
        wanted = len(self.answered) + changes
        until(lambda: len(self.answered) >= wanted or self._error, "changes go on")
        assert self._error is None, self._error

    def check(self, daemon):
        """The node holds each acknowledged push once, and each acknowledged ack."""
        tasks = {task["id"]: task for task in all_tasks(daemon) if task["queue"] in QUEUES}
        assert max(Counter(str(task["payload"]) for task in tasks.values()).values()) == 1
        for request in self.answered:
            if request["action"] == "queue_push":
                for task in request["answer"]["tasks"]:
                    assert tasks[task["id"]]["payload"] == task["payload"]
            elif request["action"] == "queue_ack":
                done = tasks[request["params"]["id"]]
                assert (done["state"], done["token"]) == ("done", request["params"]["token"])

"""The same program on nefia and on four other task queues, for `benchmarks.queues`.

Each class sets its queue up as that project's manual does. A worker is one process that runs one
task at a time, and logs only warnings. The task is `job`.
"""

import fcntl
import os
import struct
import threading
import time
import warnings
from functools import cache
from typing import Protocol

import nefia

START = struct.Struct("d")
"""A task's entry in the file of its run: the time at which it has started."""


@cache
def join_run(path: str) -> int:
    """Open a run's file. This worker reports for the run, and waits until all others have."""
    with open(f"{path}.workers", "ab") as workers:
        workers.write(b".")
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    return descriptor


def job(path: str, milliseconds: int) -> int:
    descriptor = join_run(path)
    os.write(descriptor, START.pack(time.monotonic()))
    if milliseconds:
        time.sleep(milliseconds / 1000)
    return milliseconds


class TaskQueue(Protocol):
    """A queue that can push many tasks in one call has `push_many` too."""

    def __init__(self, address: str) -> None: ...

    def push(self, path: str, milliseconds: int) -> None: ...

    def work(self) -> None:
        """Be a worker until the process is killed."""


class Nefia:
    def __init__(self, address: str) -> None:
        self._client = nefia.Client(address)

    def push(self, path: str, milliseconds: int) -> None:
        self._client.push([path, milliseconds])

    def push_many(self, path: str, milliseconds: int, tasks: int) -> None:
        self._client.push_many([[path, milliseconds] for _ in range(tasks)])

    def work(self) -> None:
        nefia.Worker(self._client, "default", lambda task, _: job(*task.payload)).run()


class Celery:
    """It acknowledges a task after the work, as nefia does, and stores the result."""

    def __init__(self, address: str) -> None:
        import celery

        self._app = celery.Celery(broker=address, backend=address)
        self._app.conf.task_acks_late = True
        self._job = self._app.task(job)

    def push(self, path: str, milliseconds: int) -> None:
        self._job.delay(path, milliseconds)

    def work(self) -> None:
        warnings.filterwarnings("ignore", "You're running the worker with superuser")
        options = ["--pool=solo", "--loglevel=WARNING", f"--hostname={os.getpid()}@%h"]
        self._app.worker_main(["--quiet", "worker", *options])


class Dramatiq:
    """It stores no results."""

    def __init__(self, address: str) -> None:
        import dramatiq
        from dramatiq.brokers.redis import RedisBroker

        def job_without_result(path: str, milliseconds: int) -> None:
            job(path, milliseconds)

        broker = RedisBroker(url=address)
        self._job = dramatiq.actor(job_without_result, broker=broker)
        self._worker = dramatiq.Worker(broker, worker_threads=1)

    def push(self, path: str, milliseconds: int) -> None:
        self._job.send(path, milliseconds)

    def work(self) -> None:
        self._worker.start()
        threading.Event().wait()


class Rq:
    """Its `SimpleWorker` does not fork for each task."""

    def __init__(self, address: str) -> None:
        import redis
        import rq

        self._queue = rq.Queue(connection=redis.Redis.from_url(address))

    def push(self, path: str, milliseconds: int) -> None:
        self._queue.enqueue(job, path, milliseconds)

    def push_many(self, path: str, milliseconds: int, tasks: int) -> None:
        queue = self._queue
        queue.enqueue_many([queue.prepare_data(job, (path, milliseconds)) for _ in range(tasks)])

    def work(self) -> None:
        import rq

        worker = rq.SimpleWorker([self._queue], connection=self._queue.connection)
        worker.work(logging_level="WARNING")


class Huey:
    """It takes a task off the queue before the work, so a worker's crash loses the task."""

    def __init__(self, address: str) -> None:
        import huey

        self._huey = huey.RedisHuey(url=address)
        self._job = self._huey.task()(job)

    def push(self, path: str, milliseconds: int) -> None:
        self._job(path, milliseconds)

    def work(self) -> None:
        self._huey.create_consumer(workers=1).run()

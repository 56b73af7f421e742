"""The same concurrent program on nefia, taskiq and Huey, for `benchmarks.concurrency`.

Each class sets its queue up as that project's manual does, and stores each task's result. A worker
is one process. Huey has no event loop, so it gets a thread for each push or task at a time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import nefia
from benchmarks.peers.task_queues import job

TASK_MS = 10


async def async_job(path: str) -> int:
    job(path, 0)
    await asyncio.sleep(TASK_MS / 1000)
    return TASK_MS


class ConcurrentQueue(Protocol):
    def __init__(self, address: str) -> None: ...

    def push(self, path: str, tasks: int, at_once: int) -> None:
        """Push the tasks, each by a call of its own, with `at_once` calls at a time."""

    def work(self, concurrency: int) -> None:
        """Be a worker until the process is killed."""


async def push_concurrently(
    push: Callable[[], Awaitable[object]], tasks: int, at_once: int
) -> None:
    left = iter(range(tasks))

    async def producer() -> None:
        for _ in left:
            await push()

    await asyncio.gather(*[producer() for _ in range(at_once)])


class Nefia:
    def __init__(self, address: str) -> None:
        self._client = nefia.AsyncClient(address)

    def push(self, path: str, tasks: int, at_once: int) -> None:
        asyncio.run(push_concurrently(lambda: self._client.push(path), tasks, at_once))

    def work(self, concurrency: int) -> None:
        worker = nefia.AsyncWorker(
            self._client,
            "default",
            lambda task, _: async_job(task.payload),
            concurrency=concurrency,
        )
        asyncio.run(worker.run())


class Taskiq:
    """Its stream broker acknowledges a task after the work, as nefia does."""

    def __init__(self, address: str) -> None:
        from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

        # By default a pool refuses the calls beyond its connections.
        pool = {"max_connection_pool_size": 1024}
        self._broker = RedisStreamBroker(address, consumer_id="0", **pool)
        self._broker.with_result_backend(RedisAsyncResultBackend(address, **pool))
        self._job = self._broker.register_task(async_job, "job")

    def push(self, path: str, tasks: int, at_once: int) -> None:
        async def main() -> None:
            await self._broker.startup()
            await push_concurrently(lambda: self._job.kiq(path), tasks, at_once)
            await self._broker.shutdown()

        asyncio.run(main())

    def work(self, concurrency: int) -> None:
        from taskiq.receiver import Receiver

        async def main() -> None:
            self._broker.is_worker_process = True
            receiver = Receiver(self._broker, max_async_tasks=concurrency)
            await receiver.listen(asyncio.Event())

        asyncio.run(main())


class Huey:
    """It takes a task off the queue before the work, so a worker's crash loses the task."""

    def __init__(self, address: str) -> None:
        import huey
        import redis

        pool = redis.ConnectionPool.from_url(address, max_connections=1024)
        self._huey = huey.RedisHuey(connection_pool=pool)
        self._job = self._huey.task()(job)

    def push(self, path: str, tasks: int, at_once: int) -> None:
        def producer(number: int) -> None:
            for _ in range(number, tasks, at_once):
                self._job(path, TASK_MS)

        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(producer, range(at_once)))

    def work(self, concurrency: int) -> None:
        self._huey.create_consumer(workers=concurrency, worker_type="thread").run()

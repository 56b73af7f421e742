"""What `nefia queue work` needs of the client beyond the public API."""

from msgspec.structs import replace

from nefia.api.action import Request
from nefia.api.queue import QueueExchange
from nefia.client.blocking import finished
from nefia.client.typed_client import Client
from nefia.client.worker import Worker


def ask[R](client: Client, request: Request[R]) -> R:
    """Send any request that is safe to repeat, through failovers."""
    return finished(client._retried(request))


class DetachingWorker(Worker):
    """A worker whose tasks are taken over by the next one if it vanishes."""

    def _claim(self) -> QueueExchange:
        return replace(super()._claim(), detaches=True)


class DrainingWorker(Worker):
    """A worker whose `run` returns as soon as no task is ready."""

    _waits_for_tasks = False

"""Decides what the workers' socket and the services' sockets serve (docs/guides/worker-socket.md).

Their clients run on other machines and in containers, and are not trusted. Only the actions in
`SERVED` pass, and only for the granted queues and keys. A new action is refused until it has a case
in `_require_grant`.
"""

import json
from collections.abc import Awaitable, Callable, Collection
from functools import partial

from attrs import frozen

from nefia.admin.protocol import AdminRequest, AnswerLine, Handler, Reply
from nefia.api import kv
from nefia.api import queue as api
from nefia.api.parameters import json_bytes, shown
from nefia.base.errors import NefiaError, Permission
from nefia.state.queue.senders import is_key_of_a_sender

SERVED = frozenset(
    each.action
    for each in (
        api.QueuePush,
        api.QueueClaim,
        api.QueueExchange,
        api.QueueExtend,
        api.QueueDetach,
        api.QueueAck,
        api.QueueFail,
        api.QueueGet,
        kv.KvGet,
        kv.KvPut,
        kv.KvDelete,
        kv.KvList,
        kv.KvConnect,
    )
)

LocalQueueOf = Callable[[str], str | None]
"""Returns the queue of the task with this id, or None if this node's own state lacks the task."""


@frozen
class WorkerGate:
    """A `Handler` that passes the granted requests to `handler`, and refuses the others.

    `answer` performs a request with all rights. No grant names one of nefia's own queues, because
    the configuration refuses their names.
    """

    handler: Handler
    answer: AnswerLine
    local_queue_of: LocalQueueOf
    claim: Collection[str]
    push: Collection[str]
    prefixes: tuple[str, ...] = ()
    """The beginnings of the granted keys."""
    service: str = ""
    """The service whose socket this is, or "" for the workers' socket."""
    runs_here: Callable[[], bool] = lambda: True
    """A service has its grants only while it runs."""

    def __call__(self, request: AdminRequest, reply: Reply) -> Callable[[], Awaitable[None]]:
        return partial(self._perform, request, reply)

    async def _perform(self, request: AdminRequest, reply: Reply) -> None:
        try:
            await self._authorize(request)
        except NefiaError as error:
            reply(error)
            return
        if rest := self.handler(request, reply):
            assert callable(rest), f"{request.action} is answered with a stream"
            await rest()

    async def _authorize(self, request: AdminRequest) -> None:
        """Raise Permission unless the request is granted, or the error of looking up its task."""
        if request.action not in SERVED:
            raise self._not_served(request)
        if not self.runs_here():
            raise Permission(f"{self._socket} serves nothing, since that service does not run here")
        await self._require_grant(request)

    async def _require_grant(self, request: AdminRequest) -> None:
        match request.params:
            case api.QueuePush(queue=queue, key=key):
                self._require_push(queue, key)
            case api.QueuePushMany(tasks=tasks):
                for task in tasks:
                    self._require_push(task.queue, task.key)
            case api.Claim(queue=""):
                raise Permission(
                    f"a claim on {self._socket} must name its queue", hint=_granted(self.claim)
                )
            case api.Claim(queue=queue):  # The state holds an exchange's reports to it too.
                self._require(queue, self.claim, "claim")
            case api.QueueGet(id=task_id):  # Whoever has pushed a task may wait for its result.
                await self._require_task(task_id, {*self.claim, *self.push})
            case kv.KvGet(key=key) | kv.KvPut(key=key) | kv.KvDelete(key=key):
                self._require_prefix(key, f"the key {shown(key)}")
            case kv.KvList(prefix=prefix):
                self._require_prefix(prefix, f"all keys that begin with {shown(prefix)}")
            case kv.KvConnect():
                pass
            case api.QueueExtend() | api.QueueDetach() | api.QueueAck() | api.QueueFail() as held:
                await self._require_task(held.id, self.claim)
            case _:
                raise self._not_served(request)

    @property
    def _socket(self) -> str:
        return f"the socket of {self.service}" if self.service else "the workers' socket"

    def _setting(self, right: str) -> str:
        """Name the setting that grants `right`, which is a key of `worker_socket:`."""
        if not self.service:
            return f"worker_socket.{right} in nefia.yaml"
        return f"{'keys' if right == 'kv' else 'queues'}: of {self.service} in nefia.yaml"

    def _not_served(self, request: AdminRequest) -> Permission:
        return Permission(
            f"{self._socket} does not serve {request.action}",
            hint="use the admin socket, on a member of the cluster",
        )

    def _require(self, queue: str, granted: Collection[str], right: str) -> None:
        if queue not in granted:
            raise Permission(
                f"{self._socket} does not grant {right} for the queue {shown(queue)}",
                hint=f"{_granted(granted)}; see {self._setting(right)}",
            )

    def _require_push(self, queue: str, key: str) -> None:
        self._require(queue, self.push, "push")
        if is_key_of_a_sender(key):  # The task would use up that sender's share of the state.
            raise Permission(
                f"the key {shown(key)} has a form that is reserved for the Reactor",
                hint="choose a key that does not begin with beacon:",
            )

    def _require_prefix(self, text: str, what: str) -> None:
        if not text.startswith(self.prefixes):
            granted = ", ".join(sorted(self.prefixes)) or "none"
            raise Permission(
                f"{self._socket} does not grant {what}",
                hint=f"its prefixes are: {granted}; see {self._setting('kv')}",
            )

    async def _require_task(self, task_id: str, granted: Collection[str]) -> None:
        queue = self.local_queue_of(task_id) or await self._queue_on_leader(task_id)
        if queue not in granted:
            raise Permission(
                f"{self._socket} does not grant this for the queue of task {task_id}",
                hint=_granted(granted),
            )

    async def _queue_on_leader(self, task_id: str) -> str:
        """A follower may pass on a claimed task before it has applied the push of that task."""
        get = {"action": api.QueueGet.action, "id": task_id, "forward": True}
        answer = json.loads(await self.answer(json_bytes(get)))
        if not answer["ok"]:
            raise NefiaError.from_json(answer["error"])
        return str(answer["result"]["task"]["queue"])


def _granted(queues: Collection[str]) -> str:
    return f"it is granted for {', '.join(sorted(queues)) or 'no queue'}"

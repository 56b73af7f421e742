"""Delivers the queue of messages through the Reactor's outbox, in order for each channel.

A task holds a message and the name of its channel. The URL stays in the servers' files.

A fault that cuts the leader off from its clients may also cut it off from the channel. So the
leader leaves every second attempt to another server.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from nefia.alerts.channels import KnownChannels
from nefia.alerts.message import ALERTS_LEVEL, ALERTS_QUEUE, Message
from nefia.alerts.servers import other_servers
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.base.clock import NodeClock
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, ServiceFailed
from nefia.config.alert_channels import Channel
from nefia.net.call import Call
from nefia.node.node import Node
from nefia.state.commands import CancelTask, NewTask, PushClusterEvent
from nefia.state.limits import MAX_ATTEMPTS
from nefia.state.machine import Machine
from nefia.state.records import Task, TaskState, unless_refused

if TYPE_CHECKING:
    from nefia.services.reactor.rules import ActionRequest

FAILING_MS = 120_000
"""A channel keeps failing once a message has waited this long."""
ERRAND_SECONDS = 70.0
"""It exceeds the limit that the other server has for its attempt."""
MAX_WAITING = 50
"""The most messages that wait for one channel. A newer one replaces the oldest."""


class Errand(msgspec.Struct, frozen=True):
    channel: str
    message: bytes
    """A `Message` in JSON."""


SEND_FOR_LEADER = Call(
    221, Errand, bool, level=ALERTS_LEVEL, max_bytes=32 * 1024, witness_may_ask=False, waits=True
)


class Courier:
    """The queue of one node. `post` and `run` are for the leader."""

    def __init__(self, node: Node, clock: NodeClock, channels: KnownChannels) -> None:
        self._node = node
        self._clock = clock
        self._channels = channels

    async def send_for_leader(self, peer: str, errand: Errand) -> bool:
        """Answer `SEND_FOR_LEADER`. Raises NefiaError."""
        if peer != self._node.leader_id:
            raise Conflict(f"{peer} is not the leader")
        await self._channels.send(*await self._unpacked(errand))
        return True

    async def post(self, message: Message, key: str) -> None:
        """Queue the message for every channel, once for each `key`. Raises NefiaError."""
        from nefia.services.reactor.rules import ActionRequest

        replica, encoded = self._node.replica, msgspec.Raw(msgspec.json.encode(message))
        names = [each.name for each in self._channels.now.for_messages]
        tasks = [
            NewTask(
                msgspec.json.encode(ActionRequest(name, 0, "alert", encoded)),
                queue=ALERTS_QUEUE,
                host=name,
                key=f"{key}:{name}",
                max_attempts=MAX_ATTEMPTS,
            )
            for name in names
        ]
        unless_refused(await replica.change(PushClusterEvent(tuple(tasks))))
        for name in names:
            waiting = _tasks(self._node.machine, name, TaskState.PENDING, MAX_WAITING + 1)
            if len(waiting) > MAX_WAITING:
                await replica.change(CancelTask(waiting[0].id))

    async def run(self) -> None:
        """Deliver until cancelled. The state must hold all that earlier leaders have committed."""
        # A node without the file would take every channel for removed, and cancel its messages.
        while not self._channels.has_file:
            await self._channels.changed.wait()
        node = self._node
        # A daemon without alerts does not load the Reactor.
        from nefia.services.reactor.outbox import Outbox

        outbox = Outbox(node, self._clock, node.node_id, self._send, ALERTS_QUEUE, in_order=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outbox.run)
            while True:
                outbox.add_targets(each.name for each in self._channels.now.for_messages)
                await self._channels.changed.wait()

    async def _send(self, request: ActionRequest, task: Task) -> dict[str, Any]:
        """See `outbox.Perform`."""
        errand = Errand(task.host, bytes(request.event))
        channel, message = await self._unpacked(errand)
        servers = other_servers(self._node)
        if task.attempt % 2 or not servers:
            await self._channels.send(channel, message)
            return {"sent_by": self._node.node_id}
        server = servers[task.attempt // 2 % len(servers)]
        try:
            await self._node.calls.ask(server, SEND_FOR_LEADER, errand, ERRAND_SECONDS)
        except NefiaError as error:  # An InvalidArgument would cancel the task.
            raise ServiceFailed(error.message) from None
        return {"sent_by": server}

    async def _unpacked(self, errand: Errand) -> tuple[Channel, Message]:
        """Raises InvalidArgument."""
        channel = (await self._channels.refresh()).named(errand.channel)
        if channel is None or channel.is_heartbeat:
            raise InvalidArgument(f"{self._node.node_id} has no such channel")
        try:
            return channel, msgspec.json.decode(errand.message, type=Message)
        except (ValueError, msgspec.MsgspecError):
            raise InvalidArgument("the task holds no message") from None

    def warnings(self) -> Iterator[AlertChannelFails]:
        replica = self._node.replica
        if self._node.leads and replica.applier.failure is None:
            now_ms = replica.cluster_ms(self._clock.now())
            for channel in self._channels.now.for_messages:
                if error := _lasting_error(self._node.machine, channel.name, now_ms):
                    yield AlertChannelFails(channel.name, error)


def _lasting_error(machine: Machine, name: str, now_ms: int) -> str:
    """Return why the channel keeps failing, or "". It works again once it takes a message."""
    failed = [
        task
        for state in (TaskState.DEAD, TaskState.LEASED, TaskState.PENDING)
        for task in _tasks(machine, name, state, MAX_WAITING)
        if task.attempt > 2 and now_ms - task.created_ms >= FAILING_MS
    ]
    if not failed:
        return ""
    newest = max(failed, key=lambda task: task.number)
    sent_since, _ = machine.list_tasks(ALERTS_QUEUE, TaskState.DONE, name, 1, newest.id)
    return "" if sent_since else newest.error


def _tasks(machine: Machine, name: str, state: TaskState, limit: int) -> tuple[Task, ...]:
    return machine.list_tasks(ALERTS_QUEUE, state, name, limit)[0]

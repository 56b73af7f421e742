"""Delivers the queue of messages through the Reactor's outbox, in order for each channel.

A task holds a message and the name of its channel. The URL stays in the leader's file.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import trio

from nefia.alerts.channels import KnownChannels
from nefia.alerts.message import ALERTS_QUEUE, Message
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.base.clock import NodeClock
from nefia.base.errors import InvalidArgument
from nefia.node.node import Node
from nefia.services.reactor.outbox import Outbox
from nefia.services.reactor.rules import ActionRequest
from nefia.state.commands import CancelTask, NewTask, PushClusterEvent
from nefia.state.limits import MAX_ATTEMPTS
from nefia.state.machine import Machine
from nefia.state.records import Task, TaskState, unless_refused

FAILING_MS = 120_000
"""A channel keeps failing once a message has waited this long."""
MAX_WAITING = 50
"""The most messages that wait for one channel. A newer one replaces the oldest."""


class Courier:
    """The queue of one node. Only `warnings` may be called unless the node leads."""

    def __init__(self, node: Node, clock: NodeClock, channels: KnownChannels) -> None:
        self._node = node
        self._clock = clock
        self._channels = channels

    async def post(self, message: Message, key: str) -> None:
        """Queue the message for every channel, once for each `key`. Raises NefiaError."""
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
        outbox = Outbox(node, self._clock, node.node_id, self._send, ALERTS_QUEUE, in_order=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outbox.run)
            while True:
                outbox.add_targets(each.name for each in self._channels.now.for_messages)
                await self._channels.changed.wait()

    async def _send(self, request: ActionRequest, task: Task) -> dict[str, Any]:
        """See `outbox.Perform`."""
        channel = (await self._channels.refresh()).named(task.host)
        if channel is None or channel.is_heartbeat:
            raise InvalidArgument("the channel has been removed")
        try:
            message = msgspec.json.decode(request.event, type=Message)
        except msgspec.MsgspecError:
            raise InvalidArgument("the task holds no message") from None
        await self._channels.send(channel, message)
        return {"sent": True}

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

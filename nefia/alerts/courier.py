"""Queues alerts in the replicated state, and delivers them in order for each channel.

A *channel* is a named URL, such as a chat's webhook. Each task in the queue holds a message and the
channel's name, while the secret URL stays in the servers' files. The Reactor's `Outbox` claims the
tasks and retries them.

A fault that cuts the leader off from its clients may also cut it off from the channel. So the
leader leaves every second attempt to another server, as an *errand*.

While a channel is down, its messages wait in order. If it refuses only one mailbox, the message is
tried again for that mailbox until the next message is due. If it refuses only one message, as a
spam filter does, it gets a *stand-in*: a harmless text that says where to look.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from nefia.alerts.channels import KnownChannels
from nefia.alerts.delivery import MAX_RECEIPT_BYTES, Receipt
from nefia.alerts.message import ALERTS_QUEUE, Message
from nefia.alerts.retries import reach_the_rest
from nefia.alerts.servers import other_servers
from nefia.api.remarks.alerts import AlertChannelFails, AlertRefused
from nefia.base.clock import NodeClock
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, ServiceFailed
from nefia.config.alert_channels import Channel
from nefia.net.call import Call
from nefia.node.node import Node
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import CancelTask, NewTask, PushClusterEvent, Remember
from nefia.state.limits import MAX_ATTEMPTS
from nefia.state.machine import Machine
from nefia.state.records import Task, TaskState, unless_refused
lazy from nefia.services.reactor.rules import ActionRequest

FAILING_MS = 120_000
"""A channel keeps failing once a message has waited this long, and has had `FAILING_ATTEMPTS`."""
FAILING_ATTEMPTS = 3
"""By the third attempt, the leader has failed, and so has another server if there is one."""
ERRAND_SECONDS = 70.0
"""It exceeds the limit that the other server has for its attempt."""
MAX_WAITING = 50
"""The most messages that wait for one channel. A newer one replaces the oldest."""
MISSED = "The previous message has not reached all recipients. See nefia cluster history."
STAND_IN = (
    "Something has happened, but this channel refuses the message about it. Run nefia cluster "
    "conditions and nefia cluster history."
)
REFUSALS = f"{OWN_PREFIX}alerts refused"
"""The place in the replicated state that says, by channel, who has missed its last message.

`Machine.service_lease` holds it, like everything that the command `Remember` stores.
"""


class Errand(msgspec.Struct, frozen=True):
    channel: str
    message: bytes
    """A `Message` in JSON."""


class Attempt(msgspec.Struct, frozen=True):
    errand: Errand
    reached: tuple[str, ...]
    """The recipients that have the message already, and that this attempt skips."""


ATTEMPT_FOR_LEADER = Call(
    223,
    Attempt,
    Receipt,
    max_bytes=32 * 1024 + MAX_RECEIPT_BYTES,
    witness_may_ask=False,
    waits=True,
)


class Courier:
    """The queue of one node. `post` and `run` are for the leader."""

    def __init__(self, node: Node, clock: NodeClock, channels: KnownChannels) -> None:
        self._node = node
        self._clock = clock
        self._channels = channels

    async def attempt_for_leader(self, peer: str, attempt: Attempt) -> Receipt:
        """Answer `ATTEMPT_FOR_LEADER`. Raises NefiaError."""
        self._require_leader(peer)
        channel, message = await self._channel_and_message(attempt.errand)
        return await self._channels.attempt(channel, message, attempt.reached)

    def _require_leader(self, peer: str) -> None:
        if peer != self._node.leader_id:
            raise Conflict(f"{peer} is not the leader")

    async def post(self, message: Message, key: str) -> None:
        """Queue the message for every channel, once for each `key`. Raises NefiaError."""
        from nefia.services.reactor.rules import ActionRequest

        replica = self._node.replica
        encoded = msgspec.Raw(msgspec.json.encode(message))
        names = [each.name for each in self._channels.now.for_messages]
        # To the outbox, a channel is a Reactor's rule with a single action.
        tasks = [
            NewTask(
                msgspec.json.encode(ActionRequest(rule=name, action=0, do="alert", event=encoded)),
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
                changed = self._channels.changed
                names = {each.name for each in self._channels.now.for_messages}
                outbox.add_targets(names)
                for name in node.machine.service_lease.remembered(REFUSALS):
                    if name not in names:
                        await self.record_refusal(name, "")
                await changed.wait()

    async def _send(self, request: ActionRequest, task: Task) -> dict[str, Any]:
        """See `outbox.Perform`."""
        name = task.host
        _, message = await self._channel_and_message(Errand(name, bytes(request.event)))
        if self._refusal(name):
            message = replace(message, body=f"{message.body}\n\n{MISSED}")
        servers = self._servers_in_turn(task.attempt)
        server = next(servers)
        receipt = await self._attempt(server, name, message)
        if receipt.is_about_content and not receipt.reached:
            message, receipt = await self._try_stand_in(server, name, message)
        if _has_nobody(receipt):
            raise ServiceFailed(receipt.error)
        receipt = await reach_the_rest(
            self._clock,
            name,
            receipt,
            attempt=lambda reached: self._attempt(next(servers), name, message, reached),
            is_outdated=lambda: bool(_tasks(self._node.machine, name, TaskState.PENDING, 1)),
        )
        await self.record_refusal(name, receipt.error)
        # `server` was the first to reach a recipient. Other servers may have reached the rest.
        return {"sent_by": server} | ({"refused": receipt.error} if receipt.error else {})

    async def _try_stand_in(
        self, server: str, name: str, refused: Message
    ) -> tuple[Message, Receipt]:
        """Return the message to go on with, and its receipt.

        A spam filter refuses one message, and a used-up quota refuses all in the same words. Only
        a harmless message tells them apart: if it is refused too, the real one has to wait.
        """
        title = f"{self._channels.now.cluster}: an alert was refused"
        stand_in = Message(title, STAND_IN, "warning")
        receipt = await self._attempt(server, name, stand_in)
        if _has_nobody(receipt):
            return refused, receipt
        again = await self._attempt(server, name, refused)  # The quota may just have been renewed.
        return (stand_in, receipt) if _has_nobody(again) else (refused, again)

    def _servers_in_turn(self, first_attempt: int) -> Iterator[str]:
        for attempt in count(first_attempt):
            others = other_servers(self._node)
            if attempt % 2 or not others:
                yield self._node.node_id
            else:
                yield others[attempt // 2 % len(others)]

    async def _attempt(
        self, server: str, name: str, message: Message, reached: tuple[str, ...] = ()
    ) -> Receipt:
        """Have `server` send the message to all recipients except those already `reached`.

        Raises InvalidArgument if the channel has been removed, which cancels the task.
        """
        errand = Errand(name, msgspec.json.encode(message))
        channel, _ = await self._channel_and_message(errand)
        if server == self._node.node_id:
            return await self._channels.attempt(channel, message, reached)
        attempt = Attempt(errand, reached)
        try:
            return await self._node.calls.ask(server, ATTEMPT_FOR_LEADER, attempt, ERRAND_SECONDS)
        except NefiaError as error:
            return Receipt(error=error.message, reached=reached)

    async def record_refusal(self, name: str, why: str) -> None:
        """Begin the channel's warning, or end it with "". If that fails, the next message does."""
        if why != self._refusal(name):
            with suppress(NefiaError):
                await self._node.replica.change(Remember(REFUSALS, name, why))

    def _refusal(self, name: str) -> str:
        memory = self._node.machine.service_lease.table.records.get((REFUSALS, name))
        return memory.value if memory else ""

    async def _channel_and_message(self, errand: Errand) -> tuple[Channel, Message]:
        """Look up the errand's channel, and decode its message. Raises InvalidArgument."""
        channel = (await self._channels.refresh()).named(errand.channel)
        if channel is None or channel.is_heartbeat:
            raise InvalidArgument(f"{self._node.node_id} has no such channel")
        try:
            return channel, msgspec.json.decode(errand.message, type=Message)
        except ValueError, msgspec.MsgspecError:
            raise InvalidArgument("the task holds no message") from None

    def warnings(self) -> Iterator[AlertChannelFails | AlertRefused]:
        replica = self._node.replica
        if replica.applier.failure is not None:
            return
        for channel in self._channels.now.for_messages:
            if why := self._refusal(channel.name):
                yield AlertRefused(channel.name, why)
            if self._node.leads:
                now_ms = replica.cluster_ms(self._clock.now())
                if error := _lasting_error(self._node.machine, channel.name, now_ms):
                    yield AlertChannelFails(channel.name, error)


def _has_nobody(receipt: Receipt) -> bool:
    """Tell whether the attempt has failed for all of the channel's recipients."""
    return bool(receipt.error) and not receipt.reached


def _lasting_error(machine: Machine, name: str, now_ms: int) -> str:
    """Return why the channel keeps failing, or "". It works again once it takes a message."""
    failed = [
        task
        for state in (TaskState.DEAD, TaskState.LEASED, TaskState.PENDING)
        for task in _all_tasks(machine, name, state)
        if task.attempt >= FAILING_ATTEMPTS and now_ms - task.created_ms >= FAILING_MS
    ]
    if not failed:
        return ""
    newest = max(failed, key=lambda task: task.number)
    sent_since, _ = machine.list_tasks(ALERTS_QUEUE, TaskState.DONE, name, 1, newest.id)
    return "" if sent_since else newest.error


def _tasks(machine: Machine, name: str, state: TaskState, limit: int) -> tuple[Task, ...]:
    return machine.list_tasks(ALERTS_QUEUE, state, name, limit)[0]


def _all_tasks(machine: Machine, name: str, state: TaskState) -> Iterator[Task]:
    cursor: str | None = ""
    while cursor is not None:
        page, cursor = machine.list_tasks(ALERTS_QUEUE, state, name, MAX_WAITING, cursor)
        yield from page

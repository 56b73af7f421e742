"""Reports that nothing can be committed, which the queue cannot report, since it needs commits.

Every server watches for itself, and needs neither its disk nor a running node for that. Servers
that still reach each other take turns, and ask each other first, so that one message goes out.
Servers that are cut off from each other each send their own.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec
import structlog
import trio
from attrs import define, field

from nefia.alerts import wording
from nefia.alerts.channels import KnownChannels
from nefia.alerts.message import ALERTS_LEVEL, Message
from nefia.alerts.servers import other_servers
from nefia.alerts.situation import situation_of
from nefia.base.clock import NodeClock, sleep, tick
from nefia.base.errors import NefiaError
from nefia.config.alert_channels import Channel
from nefia.net.call import Call
from nefia.node.monitors.stalled_disks import stalled_disks_warning
from nefia.node.node import Node

LOST_SECONDS = 60.0
BACK_SECONDS = 20.0
"""The loss is over once the cluster has worked for this long. By then the leader has recorded the
ends of the conditions that were a part of it."""
CHECK_SECONDS = 5.0
TURN_SECONDS = 20.0
"""How long each server leaves to the one before it."""
RETRY_SECONDS = 30.0
ALL_CLEAR_ATTEMPTS = 20
ASK_SECONDS = 2.0

_log = structlog.get_logger("nefia.alerts")


class ToldWanted(msgspec.Struct, frozen=True):
    channel: str


HAS_TOLD = Call(220, ToldWanted, bool, level=ALERTS_LEVEL, max_bytes=256, witness_may_ask=False)
"""Asks whether a member has reported its present loss of the quorum to this channel."""


@define
class _Loss:
    since: float
    unreported: set[str]
    """The channels that, as far as this server knows, no server has told."""
    is_over: trio.Event = field(factory=trio.Event)
    told: set[str] = field(factory=set)
    """The channels to which this server has sent its message."""


class LostQuorum:
    """The watch of one daemon. `node` raises NefiaError while none runs, as after a disk error."""

    def __init__(
        self, node_id: str, clock: NodeClock, channels: KnownChannels, node: Callable[[], Node]
    ) -> None:
        self._node_id = node_id
        self._clock = clock
        self._channels = channels
        self._node = node
        self._commit_index = 0
        self._was_lost = False
        """The result of the last check. A loss outlasts it by `BACK_SECONDS`."""
        self._loss: _Loss | None = None

    def attach(self, node: Node) -> None:
        node.calls.serve(HAS_TOLD, self._has_told)

    def _has_told(self, peer: str, asked: ToldWanted) -> bool:
        return self._loss is not None and asked.channel in self._loss.told

    async def until_over(self) -> bool:
        """Wait while there is a loss. Return True if there was one, and all channels were told."""
        if (loss := self._loss) is None:
            return False
        await loss.is_over.wait()
        return not loss.unreported

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await self._until_lasting(LOST_SECONDS, is_lost=True)
                since = self._clock.now() - LOST_SECONDS
                channels = (await self._channels.refresh()).for_messages
                self._loss = loss = _Loss(since, {each.name for each in channels})
                for channel in channels:
                    nursery.start_soon(self._report, channel, loss)
                await self._until_lasting(BACK_SECONDS, is_lost=False)
                self._loss = None
                loss.is_over.set()

    async def _until_lasting(self, seconds: float, *, is_lost: bool) -> None:
        """Return once every check for this long has found the quorum lost, or has found it not."""
        since: float | None = None
        while since is None or self._clock.now() - since < seconds - CHECK_SECONDS / 2:
            while is_lost and not self._channels.now.for_messages:
                since = None
                await self._channels.changed.wait()
            await tick(self._clock, CHECK_SECONDS)
            self._was_lost = self._is_lost()
            if self._was_lost != is_lost:
                since = None
            elif since is None:
                since = self._clock.now()

    def _is_lost(self) -> bool:
        try:
            node = self._node()
        except NefiaError:
            return True
        raft = node.replica.raft
        has_committed = raft.commit_index > self._commit_index
        self._commit_index = raft.commit_index
        if has_committed or raft.state_name in ("Uninitialized", "Removed"):
            return False
        if raft.leader_id is None or node.replica.why_stuck():
            return True
        if node.leads and raft.log.last_index > raft.commit_index:
            return True
        stalled = stalled_disks_warning(raft, node.member_health.stalled)
        return stalled is not None and stalled.changes_fail

    async def _report(self, channel: Channel, loss: _Loss) -> None:
        """Tell one channel of the loss, and then of its end."""
        pause = TURN_SECONDS * self._turn()
        while channel.name not in loss.told:
            with self._clock.deadline_scope(self._clock.now() + pause):
                await loss.is_over.wait()
            # Once there are commits again, the leader reports what has happened.
            if loss.is_over.is_set():
                return
            if await self._has_another_told(channel):
                loss.unreported.discard(channel.name)
                return
            if self._was_lost and await self._send(channel, self._message(loss)):
                loss.unreported.discard(channel.name)
                loss.told.add(channel.name)
            pause = RETRY_SECONDS
        await loss.is_over.wait()
        lasted = self._clock.now() - loss.since - BACK_SECONDS
        for _ in range(ALL_CLEAR_ATTEMPTS):
            if self._loss is not None:
                return  # The quorum is lost again.
            with suppress(NefiaError):
                situation = await situation_of(self._node(), self._channels.now.cluster)
                if await self._send(channel, wording.quorum_back(situation, self._node_id, lasted)):
                    return
            await sleep(self._clock, RETRY_SECONDS)

    def _message(self, loss: _Loss) -> Message:
        cluster, seconds = self._channels.now.cluster, self._clock.now() - loss.since
        try:
            return wording.quorum_lost(cluster, self._node().status(), seconds)
        except NefiaError:
            return wording.node_failed(cluster, self._node_id, seconds)

    async def _send(self, channel: Channel, message: Message) -> bool:
        try:
            await self._channels.send(channel, message)
        except NefiaError as error:
            _log.warning("alert_not_sent", channel=channel.name, reason=error.message)
            return False
        return True

    def _turn(self) -> int:
        """Return how many servers come before this one. A leader knows the most, so it is first."""
        try:
            servers, leader = [self._node_id, *other_servers(self._node())], self._node().leader_id
        except NefiaError:
            return 0
        return sorted(servers, key=lambda each: (each != leader, each)).index(self._node_id)

    async def _has_another_told(self, channel: Channel) -> bool:
        try:
            calls, servers = self._node().calls, other_servers(self._node())
        except NefiaError:
            return False
        for server in servers:
            with suppress(NefiaError):
                if await calls.ask(server, HAS_TOLD, ToldWanted(channel.name), ASK_SECONDS):
                    return True
        return False

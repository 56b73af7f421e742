"""Sends an alert when the quorum is lost, and an *all-clear* when it is back.

Other alerts go through a replicated queue. That queue needs commits, so these are sent directly.

Every server watches for itself, and needs neither its disk nor a running node for that. Servers
that still reach each other take turns, and ask each other first, so that one message goes out.
Servers that are cut off from each other each send their own.

A server cannot tell a lost quorum from its own broken cable until it is back. If the history then
shows that the others have worked on, it leaves the all-clear to their leader, and waits longer
before it reports the next loss.
"""

import math
from collections.abc import Callable
from contextlib import suppress

import msgspec
import structlog
import trio
from attrs import define, field

from nefia.alerts import wording
from nefia.alerts.channels import KnownChannels
from nefia.alerts.delivery import Receipt
from nefia.alerts.message import Message
from nefia.alerts.news import has_returned_before, is_return
from nefia.alerts.servers import other_servers
from nefia.alerts.situation import situation_of
from nefia.api.remarks.faults import MemberUnreachable
from nefia.base.clock import NodeClock, sleep, tick
from nefia.base.errors import NefiaError
from nefia.config.alert_channels import Channel
from nefia.net.call import Call
from nefia.node.monitors.stalled_disks import stalled_disks_warning
from nefia.node.node import Node
from nefia.state.cluster.conditions import open_conditions
from nefia.state.records import Event

LOST_SECONDS = 60.0
DOUBTED_SECONDS = 300.0
"""It replaces `LOST_SECONDS` on a server that is probably just cut off from a working cluster."""
DOUBT_SECONDS = 3600.0
"""For how long a server that was cut off expects the same again."""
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


HAS_TOLD = Call(220, ToldWanted, bool, max_bytes=256, witness_may_ask=False)
"""Asks whether a member has reported its present loss of the quorum to this channel."""


@define
class _Loss:
    since: float
    last_line: int
    """The number of the newest line in this server's history when the loss was noticed."""
    unreported: set[str]
    """The channels that, as far as this server knows, no server has told."""
    is_over: trio.Event = field(factory=trio.Event)
    told: set[str] = field(factory=set)
    """The channels to which this server has sent its message."""
    needs_all_clear: bool = False
    """Another server has relied on that message, or it may have arrived after the leader's."""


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
        self._lost_since: float | None = None
        """Since when all checks have found the quorum lost. A loss outlasts short returns."""
        self._cut_off_at = -math.inf
        """The end of the last loss during which the others have worked on."""
        self._loss: _Loss | None = None

    def attach(self, node: Node) -> None:
        node.calls.serve(HAS_TOLD, self._has_told)

    def _has_told(self, peer: str, asked: ToldWanted) -> bool:
        if self._loss is None or asked.channel not in self._loss.told:
            return False
        self._loss.needs_all_clear = True
        return True

    async def until_over(self) -> bool:
        """Wait while there is a loss. Return True if there was one, and all channels were told."""
        if (loss := self._loss) is None:
            return False
        loss.needs_all_clear = True  # The leader leaves out what that all-clear says.
        await loss.is_over.wait()
        return not loss.unreported

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await self._until_lasting(LOST_SECONDS, is_lost=True)
                since = self._clock.now() - LOST_SECONDS
                channels = (await self._channels.refresh()).for_messages
                last_line = max((line.number for line in self._history()), default=0)
                self._loss = loss = _Loss(since, last_line, {each.name for each in channels})
                for channel in channels:
                    nursery.start_soon(self._report, channel, loss)
                await self._until_lasting(BACK_SECONDS, is_lost=False)
                if self._was_cut_off(loss):
                    self._cut_off_at = self._clock.now()
                self._loss = None
                loss.is_over.set()

    async def _until_lasting(self, seconds: float, *, is_lost: bool) -> None:
        """Return once every check for `seconds` has had the result `is_lost`."""
        since: float | None = None
        while since is None or self._clock.now() - since < seconds - CHECK_SECONDS / 2:
            while is_lost and not self._channels.now.for_messages:
                since = None
                await self._channels.changed.wait()
            await tick(self._clock, CHECK_SECONDS)
            if self._check() != is_lost:
                since = None
            elif since is None:
                since = self._clock.now()

    def _check(self) -> bool:
        """Return whether the quorum is lost now, and keep `_lost_since` up to date."""
        if not self._is_lost():
            self._lost_since = None
        elif self._lost_since is None:
            self._lost_since = self._clock.now()
        return self._lost_since is not None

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
        if self._is_probably_cut_off():
            pause += DOUBTED_SECONDS - LOST_SECONDS
        while channel.name not in loss.told:
            with self._clock.deadline_scope(self._clock.now() + pause):
                await loss.is_over.wait()
            # Once there are commits again, the leader reports what has happened.
            if loss.is_over.is_set():
                return
            if await self._has_another_told(channel):
                loss.unreported.discard(channel.name)
                return
            if (message := self._message()) and (receipt := await self._send(channel, message)):
                loss.unreported.discard(channel.name)
                loss.told.add(channel.name)
                if not self._check():
                    loss.needs_all_clear = True
                await self._channels.finish(channel, message, receipt, loss.is_over.is_set)
            pause = RETRY_SECONDS
        await loss.is_over.wait()
        if loss.needs_all_clear or not self._does_leader_tell(loss):
            await self._report_end(channel, loss)

    async def _report_end(self, channel: Channel, loss: _Loss) -> None:
        lasted = self._clock.now() - loss.since - BACK_SECONDS
        is_flapping = self._was_cut_off(loss) and not self._does_leader_tell(loss)
        for _ in range(ALL_CLEAR_ATTEMPTS):
            if self._loss is not None:
                return  # The quorum is lost again.
            with suppress(NefiaError):
                situation = await situation_of(self._node(), self._channels.now.cluster)
                message = wording.quorum_back(situation, self._node_id, lasted, is_flapping)
                if receipt := await self._send(channel, message):
                    await self._channels.finish(channel, message, receipt, lambda: bool(self._loss))
                    return
            await sleep(self._clock, RETRY_SECONDS)

    def _message(self) -> Message | None:
        """Return None if the quorum is back, or has only just been lost again."""
        self._check()
        seconds = 0.0 if self._lost_since is None else self._clock.now() - self._lost_since
        if seconds < CHECK_SECONDS:
            return None
        cluster = self._channels.now.cluster
        try:
            return wording.quorum_lost(cluster, self._node().status(), seconds)
        except NefiaError:
            return wording.node_failed(cluster, self._node_id, seconds)

    async def _send(self, channel: Channel, message: Message) -> Receipt | None:
        try:
            return await self._channels.send(channel, message)
        except NefiaError as error:
            _log.warning("alert_not_sent", channel=channel.name, reason=error.message)
            return None

    # A server that was only cut off.

    def _history(self) -> list[Event]:
        try:
            return self._node().machine.history_after(0)
        except NefiaError:
            return []

    def _own_returns(self, loss: _Loss) -> list[Event]:
        """Return the history's lines since the loss that say that this server is back."""
        lines = (each for each in self._history() if each.number > loss.last_line)
        return [each for each in lines if each.node_id == self._node_id and is_return(each)]

    def _was_cut_off(self, loss: _Loss) -> bool:
        """Only a leader with a majority can have recorded that this server was unreachable."""
        held_open = {each.key for each in open_conditions(self._history())}
        is_open = (MemberUnreachable.code(), self._node_id) in held_open
        return is_open or bool(self._own_returns(loss))

    def _does_leader_tell(self, loss: _Loss) -> bool:
        """Return whether the leader has told of this server's return, and not held that back."""
        returns = self._own_returns(loss)
        return bool(returns) and not has_returned_before(returns[-1], self._history())

    def _is_probably_cut_off(self) -> bool:
        """Guess whether only this server lacks a leader: it was cut off lately, or is drained."""
        try:
            node = self._node()
        except NefiaError:
            return False
        is_again = self._clock.now() < self._cut_off_at + DOUBT_SECONDS
        is_drained = self._node_id in node.member_health.placement.drained
        return node.leader_id is None and (is_again or is_drained)

    # Taking turns.

    def _turn(self) -> int:
        """Return how many servers come before this one. A leader knows the most, so it is first."""
        try:
            servers = [self._node_id, *other_servers(self._node())]
            leader = self._node().leader_id
        except NefiaError:
            return 0
        return sorted(servers, key=lambda each: (each != leader, each)).index(self._node_id)

    async def _has_another_told(self, channel: Channel) -> bool:
        try:
            calls = self._node().calls
            servers = other_servers(self._node())
        except NefiaError:
            return False
        for server in servers:
            with suppress(NefiaError):
                if await calls.ask(server, HAS_TOLD, ToldWanted(channel.name), ASK_SECONDS):
                    return True
        return False

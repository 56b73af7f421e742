"""Keeps the channels in memory, so that a daemon whose disk has stalled still knows them.

A *channel* is a URL to which alerts go, such as a chat's webhook or a mail server. One channel can
have several *targets*, such as mailboxes. Each attempt to send starts a *sender* process, whose
`Receipt` says which targets have the message.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from nefia.alerts.delivery import SEND_SECONDS, Delivery, Receipt
from nefia.alerts.message import Message
from nefia.alerts.retries import reach_the_rest
from nefia.api.remarks.alerts import AlertChannelsUnreadable
from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.base.threads import in_thread
from nefia.config.alert_channels import MAX_CHANNELS, Channel, Channels, read_channels

READ_SECONDS = 1.0
"""After this long, the channels of the last read are used."""
REREAD_SECONDS = 60.0
"""Without TLS there is no push, and so no reload that would announce a change."""
START_SECONDS = 15.0
"""The time for a sender's start, before its own limit counts."""


class KnownChannels:
    """Reads one daemon's channels, and sends to them. `path` is None without a nefia.yaml."""

    def __init__(self, path: Path | None, clock: NodeClock) -> None:
        self.now = Channels()
        """The channels as they were last read."""
        self.has_file = False
        self.are_known = path is None
        """False until a read has succeeded. Until then, an empty `now` says nothing."""
        self.changed = trio.Event()
        """Set and replaced when `now` changes."""
        self.warning: AlertChannelsUnreadable | None = None
        self._path = path
        self._clock = clock
        self._one_read = trio.CapacityLimiter(1)
        self._senders = trio.CapacityLimiter(2 * MAX_CHANNELS)

    async def run(self) -> None:
        while True:
            await self.refresh()
            await tick(self._clock, REREAD_SECONDS)

    async def refresh(self) -> Channels:
        """Read the file again. If it is corrupt or the disk hangs, the known channels stay."""
        if self._path is not None:
            with self._clock.deadline_scope(self._clock.now() + READ_SECONDS):
                try:
                    self._take(await in_thread(read_channels, self._path, limiter=self._one_read))
                except NefiaError as error:
                    self.warning = AlertChannelsUnreadable(str(self._path), error.message)
        return self.now

    def _take(self, found: Channels | None) -> None:
        self.warning = None
        self.are_known = True
        before = self.now if self.has_file else None
        if found != before:
            self.now = found or Channels()
            self.has_file = found is not None
            self.changed.set()
            self.changed = trio.Event()

    async def send(self, channel: Channel, message: Message | None) -> Receipt:
        """Send at once, without the replicated queue. Without a message, call a heartbeat's URL.

        Raises ServiceFailed only if no target has the message, so a retry makes no duplicate.
        """
        receipt = await self.attempt(channel, message)
        if receipt.error and not receipt.reached:
            raise ServiceFailed(receipt.error)
        return receipt

    async def finish(
        self, channel: Channel, message: Message, receipt: Receipt, is_outdated: Callable[[], bool]
    ) -> None:
        """Go on for the targets that `send` has not reached. That can take minutes."""
        attempt = partial(self.attempt, channel, message)
        await reach_the_rest(self._clock, channel.name, receipt, attempt, is_outdated)

    async def attempt(
        self, channel: Channel, message: Message | None, reached: tuple[str, ...] = ()
    ) -> Receipt:
        """Try once to send to the channel's targets, except for those in `reached`."""
        delivery = Delivery(channel.url, message, reached)
        try:
            with self._clock.deadline_scope(self._clock.now() + START_SECONDS + SEND_SECONDS):
                return await in_thread(delivery.run, limiter=self._senders)
        finally:
            delivery.kill()
        return delivery.failed("the sender hangs, perhaps because the disk has stalled")

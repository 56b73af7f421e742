"""Calls a monitor's URL each minute while this node serves.

A site without power or uplink can send nothing. Healthchecks, Uptime Kuma and their like alert
when the calls stop.
"""

from collections.abc import Callable, Iterator

import structlog
import trio

from nefia.alerts.channels import KnownChannels
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.config.alert_channels import Channel

BEAT_SECONDS = 60.0
WAIT_SECONDS = 2.0
"""How often a leader that does not serve looks again, so that a failover skips no call."""
FAILING_CALLS = 3

_log = structlog.get_logger("nefia.alerts")


class Heartbeat:
    """`run` belongs into the leadership scope."""

    def __init__(
        self, clock: NodeClock, channels: KnownChannels, is_serving: Callable[[], bool]
    ) -> None:
        self._clock = clock
        self._channels = channels
        self._is_serving = is_serving
        self._failures: dict[Channel, tuple[int, str]] = {}
        """How many calls in a row have failed, and why the last one has."""

    async def run(self) -> None:
        try:
            while True:
                if not self._channels.now.heartbeats:
                    await self._channels.changed.wait()
                elif self._is_serving():
                    await self._beat()
                else:
                    await sleep(self._clock, WAIT_SECONDS)
        finally:
            self._failures = {}

    async def _beat(self) -> None:
        """Call all URLs, and return when the next call is due."""
        due = self._clock.now() + BEAT_SECONDS
        channels = self._channels.now.heartbeats
        self._failures = {key: it for key, it in self._failures.items() if key in channels}
        async with trio.open_nursery() as nursery:
            for channel in channels:
                nursery.start_soon(self._call, channel)
        await self._clock.sleep_until(due)

    async def _call(self, channel: Channel) -> None:
        try:
            await self._channels.send(channel, None)
        except NefiaError as error:
            count, _ = self._failures.get(channel, (0, ""))
            self._failures[channel] = count + 1, error.message
            _log.warning("heartbeat_failed", channel=channel.name, reason=error.message)
        else:
            self._failures.pop(channel, None)

    def warnings(self) -> Iterator[AlertChannelFails]:
        for channel in self._channels.now.heartbeats:
            count, error = self._failures.get(channel, (0, ""))
            if count >= FAILING_CALLS:
                yield AlertChannelFails(channel.name, error)

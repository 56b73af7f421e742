"""The real alerts on simulated nodes. Only the file and the sender's process are replaced."""

from __future__ import annotations

from typing import NamedTuple

import trio

from nefia.alerts.channels import KnownChannels
from nefia.alerts.feature import Alerts
from nefia.alerts.message import Message
from nefia.base.errors import ServiceFailed
from nefia.config.alert_channels import Channel, Channels
from tests.node.cluster import Cluster, Process

MAIL, CHAT = Channel("mail", "E-Mail", "mail-secret"), Channel("chat", "Slack", "chat-secret")
MONITOR = Channel("monitor", "heartbeat", "monitor-secret", is_heartbeat=True)
SEND_SECONDS = 1.5
MAX_WAIT_SECONDS = 100


class Sent(NamedTuple):
    at: float
    sender: str
    channel: str
    message: Message | None


class Phone:
    """What arrives from a cluster. Make it after a `ServiceCluster`, and before any node."""

    def __init__(self, cluster: Cluster, *channels: Channel) -> None:
        self.file: Channels | None = Channels(cluster="office", channels=channels or (MAIL,))
        self.sent: list[Sent] = []
        self.broken: set[str] = set()
        """The channels that accept nothing, and the nodes that reach no channel."""
        self.is_file_readable = True
        self.alerts: dict[str, Alerts] = {}
        self._cluster = cluster
        self._started, cluster.started = cluster.started, self._attach

    def messages(self, channel: str = MAIL.name) -> list[Message]:
        return [each.message for each in self.sent if each.channel == channel and each.message]

    def titles(self, channel: str = MAIL.name) -> list[str]:
        return [each.title.removeprefix("office: ") for each in self.messages(channel)]

    async def first_message(self) -> int:
        """Wait for it, and return the seconds that this has taken."""
        for seconds in range(MAX_WAIT_SECONDS):
            if self.messages():
                return seconds
            await trio.sleep(1)
        raise AssertionError("no message has come")

    async def push(self, *channels: Channel) -> None:
        self.file = Channels(cluster="office", channels=channels)
        for name in self._cluster.up:
            await self.alerts[name].channels.refresh()

    def _attach(self, process: Process) -> None:
        self._started(process)
        channels = _Channels(self, process)
        alerts = Alerts(process.name, process.clock, channels, lambda: process.node)
        alerts.attach(process.node)
        self.alerts[process.name] = alerts
        self._cluster.nursery.start_soon(self._cluster.run_in, process, alerts.run)


class _Channels(KnownChannels):
    def __init__(self, phone: Phone, process: Process) -> None:
        super().__init__(None, process.clock)
        self.are_known = False
        self._phone, self._process = phone, process

    async def refresh(self) -> Channels:
        await trio.lowlevel.checkpoint()
        if self._phone.is_file_readable:
            self._take(self._phone.file if self._process.node.may_lead else None)
        return self.now

    async def send(self, channel: Channel, message: Message | None) -> None:
        await trio.sleep(SEND_SECONDS)
        name = self._process.name
        if self._phone.broken & {channel.name, name}:
            raise ServiceFailed("the server does not answer")
        shown = message and message.inert()
        self._phone.sent.append(Sent(trio.current_time(), name, channel.name, shown))

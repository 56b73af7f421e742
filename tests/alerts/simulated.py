"""The real alerts on simulated nodes. Only the file and the sender's process are replaced."""

from typing import NamedTuple

import trio

from nefia.alerts.channels import KnownChannels
from nefia.alerts.delivery import Receipt
from nefia.alerts.feature import Alerts
from nefia.alerts.message import Message
from nefia.alerts.probe import Probe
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
        self.inboxes: dict[str, list[str]] = {"admin": []}
        """The recipients of each channel, with the titles that they have got."""
        self.refusing: dict[str, int] = {}
        """The recipients that are refused, with SMTP's codes."""
        self.is_spam = lambda message: False
        self.is_file_readable = True
        self.probes: dict[str, Probe] = {}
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
        self.probes[process.name] = alerts.attach(process.node)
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

    async def attempt(
        self, channel: Channel, message: Message | None, reached: tuple[str, ...] = ()
    ) -> Receipt:
        await trio.sleep(SEND_SECONDS)
        phone = self._phone
        name = self._process.name
        if phone.broken & {channel.name, name}:
            return Receipt(error="the server does not answer", reached=reached)
        if phone.is_spam(message):
            return Receipt(error="that is spam", is_final=True, is_about_content=True)
        shown = message and message.inert()
        new = [each for each in phone.inboxes if each not in (*reached, *phone.refusing)]
        if new:
            phone.sent.append(Sent(trio.current_time(), name, channel.name, shown))
        for each in new if shown else ():
            phone.inboxes[each].append(shown.title)
        return Receipt(
            error=", ".join(f"{each} gets {code}" for each, code in phone.refusing.items()),
            reached=(*reached, *new),
            is_final=all(code >= 500 for code in phone.refusing.values()),
        )

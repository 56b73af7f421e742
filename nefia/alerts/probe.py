"""Sends the test messages, from each daemon that may have to send a real one.

A shell has other proxies, CAs and rights than a daemon, and each machine has its own firewall. So
only the daemons can tell whether an alert would arrive.

Members name only a channel to each other. A URL reaches them by a signed push alone, so that a
stolen node key cannot make them call an address of the thief's choice.
"""

import msgspec
import trio

from nefia.admin.actions.action import performs
from nefia.alerts.channels import KnownChannels
from nefia.alerts.courier import ERRAND_SECONDS, Courier
from nefia.alerts.delivery import Receipt
from nefia.alerts.message import Message
from nefia.api.alerts import AlertsTest, AlertsTestUrl, ChannelTested, ServerTested, UrlTested
from nefia.base.caller import caller_user
from nefia.base.errors import InvalidArgument, NefiaError, Permission, ServiceFailed
from nefia.config.alert_channels import MAX_URL_CHARACTERS, Channel
from nefia.net.call import Call
from nefia.node.node import Node


class ProbeWanted(msgspec.Struct, frozen=True):
    channel: str


SEND_TEST = Call(224, ProbeWanted, str, max_bytes=4096, witness_may_ask=False, waits=True)
"""The answer is why the test has failed, or ""."""


class Probe:
    def __init__(self, node: Node, channels: KnownChannels, courier: Courier) -> None:
        self._node = node
        self._channels = channels
        self._courier = courier

    @performs(AlertsTestUrl)
    async def alerts_test_url(self, request: AlertsTestUrl) -> UrlTested:
        _require_root()
        if len(request.url) > MAX_URL_CHARACTERS:  # The parser's error would quote the URL.
            raise InvalidArgument(f"the URL is longer than {MAX_URL_CHARACTERS} characters")
        channel = Channel("new", "", request.url, request.heartbeat)
        receipt = await self._attempt(channel, request.cluster)
        if receipt.error:
            raise ServiceFailed(receipt.error)
        return UrlTested(receipt.service)

    @performs(AlertsTest)
    async def alerts_test(self, request: AlertsTest) -> ChannelTested:
        _require_root()
        results = []

        async def test_on(server: str) -> None:
            results.append(await self._test_on(server, request.name))

        async with trio.open_nursery() as nursery:
            for member in sorted({self._node.node_id, *self._node.configuration.ids}):
                is_left_out = request.only_others and member == self._node.node_id
                if not is_left_out and not self._is_witness(member):
                    nursery.start_soon(test_on, member)
        return ChannelTested(sorted(results, key=lambda each: each.node_id))

    def _is_witness(self, member: str) -> bool:
        report = self._node.member_health.report_of(member)
        return not report.may_lead if report else self._node.takeover.is_witness(member)

    async def _test_on(self, server: str, name: str) -> ServerTested:
        node = self._node
        if server == node.node_id:
            error = await self.send_test(server, ProbeWanted(name))
        elif server not in node.member_health.connected():
            return ServerTested(name, server, "untested", "it is not reachable")
        else:
            try:
                error = await node.calls.ask(server, SEND_TEST, ProbeWanted(name), ERRAND_SECONDS)
            except NefiaError as unanswered:
                return ServerTested(name, server, "untested", unanswered.message)
        return ServerTested(name, server, "failed" if error else "sent", error)

    async def send_test(self, peer: str, wanted: ProbeWanted) -> str:
        """Answer `SEND_TEST`."""
        known = await self._channels.refresh()
        if (channel := known.named(wanted.channel)) is None:
            return "its daemon does not have this channel"
        receipt = await self._attempt(channel, known.cluster)
        if self._node.leads and not receipt.error:
            await self._courier.record_refusal(channel.name, "")
        return receipt.error

    async def _attempt(self, channel: Channel, cluster: str) -> Receipt:
        message = Message(
            f"{cluster}: a test of the alerts",
            f"This test comes from {self._node.node_id}. Failovers and warnings will arrive in "
            "the same way.",
        )
        return await self._channels.attempt(channel, None if channel.is_heartbeat else message)


def _require_root() -> None:
    if caller_user() != "root":
        raise Permission("only root may test alerts", hint="run the command with sudo")

"""The actions by which `nefia alerts` tests a channel on the path that real alerts take."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from nefia.api.action import Local
from nefia.api.values import Name


class UrlTested(Struct):
    service: str
    """The kind of service that the URL leads to, as Apprise names it, or `heartbeat`."""


class AlertsTestUrl(Local[UrlTested]):
    """Have this daemon send a test message to a URL that is no channel yet. Only for root."""

    action = "alerts_test_url"
    reads_only = True

    url: str
    """The URL to test. It is not stored, logged or passed to another member."""
    cluster: Annotated[str, Meta(max_length=100)]
    """The name that the message gives the cluster."""
    heartbeat: bool = False
    """Treat the URL as a heartbeat's: only call it, and send no message."""


class ServerTested(Struct):
    """The test of one channel by one server."""

    channel: str
    """The channel's name."""
    node_id: str
    """The id of the server that was to send the message."""
    result: Literal["sent", "failed", "untested"]
    """The outcome of the test. It is `untested` if the server does not answer."""
    reason: str = ""
    """Why the message was not sent."""


class ChannelTested(Struct):
    results: list[ServerTested]
    """The result of each server, sorted by node id."""


class AlertsTest(Local[ChannelTested]):
    """Have each server's daemon send a test message to a channel. Only for root."""

    action = "alerts_test"
    reads_only = True

    name: Name
    """The channel's name."""
    only_others: bool = False
    """Test only the other servers, and not this node."""

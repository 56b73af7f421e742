"""The actions by which `nefia alerts` tests a channel on the path that real alerts take."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from nefia.api.action import Local
from nefia.api.values import Name


class UrlTested(Struct):
    service: str
    """What Apprise calls the URL's service, or `heartbeat`."""


class AlertsTestUrl(Local[UrlTested]):
    """Have this daemon send a test message to a URL that is no channel yet. Only for root."""

    action = "alerts_test_url"
    reads_only = True

    url: str
    """It is not stored, logged or passed to another member."""
    cluster: Annotated[str, Meta(max_length=100)]
    """What the message calls the cluster."""
    heartbeat: bool = False
    """Only call the URL."""


class ServerTested(Struct):
    """The test of one channel by one server."""

    channel: str
    """The channel's name."""
    node_id: str
    """The server."""
    result: Literal["sent", "failed", "untested"]
    """`untested` if the server does not answer, or is older than 0.7.0."""
    reason: str = ""
    """Why the message was not sent."""


class ChannelTested(Struct):
    results: list[ServerTested]
    """One for each server, sorted by node id."""


class AlertsTest(Local[ChannelTested]):
    """Have each server's daemon send a test message to a channel. Only for root."""

    action = "alerts_test"
    reads_only = True

    name: Name
    """The channel's name."""
    only_others: bool = False
    """Leave out this node."""

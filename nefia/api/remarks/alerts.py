"""Warnings about the channels of `nefia alerts`."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class AlertChannelFails(StatusWarning, tag="alert_channel_fails"):
    """A channel has accepted no message, or no heartbeat, for two minutes of attempts."""

    says = "the alert channel {target} keeps failing: {what}"
    remedy = (
        "Run nefia alerts test on the leader. If the URL has changed, add the new one and remove "
        "the channel. Waiting messages are sent as soon as the channel works."
    )
    scope = "cluster"
    subject_fields = ("target",)
    target: Public[str]
    """The channel's name."""
    what: Public[str]
    """Why the last attempt has failed."""


class AlertChannelsUnreadable(StatusWarning, tag="alert_channels_unreadable"):
    """The file with the channels is corrupt, or others may read it. After a restart, this node
    would send no alert."""

    says = "the alert channels cannot be loaded: {what}"
    remedy = "Correct the file's mode, or run nefia config push on another server to replace it."
    file: Public[str]
    what: Public[str]
    """What is wrong with the file."""

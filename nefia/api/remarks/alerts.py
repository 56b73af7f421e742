"""Warnings about the channels of `nefia alerts`."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class AlertChannelFails(StatusWarning, tag="alert_channel_fails"):
    """A channel has accepted no message, or no heartbeat, for two minutes of attempts."""

    says = "the alert channel {target} keeps failing: {what}"
    headline = "the alert channel {target} keeps failing"
    step = (
        "run `nefia alerts test`. If the URL has changed, add the new one and remove the channel. "
        "Waiting messages are sent as soon as the channel works"
    )
    scope = "cluster"
    subject_fields = ("target",)
    target: Public[str]
    """The channel's name."""
    what: Public[str]
    """Why the last attempt has failed."""


class AlertRefused(StatusWarning, tag="alert_refused"):
    """A channel has refused some recipients of its last message. Later messages are still
    sent. The warning ends once a message or a test reaches all recipients."""

    says = "the alert channel {target} has not reached everybody: {what}"
    headline = "the alert channel {target} has not reached everybody"
    step = (
        "repair the mailbox or chat, and run `nefia alerts test`. If it is gone for good, add the "
        "URL without it, and remove the channel. `nefia cluster history` shows what was missed"
    )
    scope = "cluster"
    is_replicated = True
    subject_fields = ("target",)
    target: Public[str]
    """The channel's name."""
    what: Public[str]
    """Who was refused, and why. It has only a few characters of each mailbox or chat."""


class AlertChannelsUnreadable(StatusWarning, tag="alert_channels_unreadable"):
    """The file with the channels is corrupt, or others may read it. After a restart, this node
    would send no alert."""

    says = "the alert channels cannot be loaded: {what}"
    headline = "the alert channels cannot be loaded"
    step = (
        "check the file's owner and mode. If the file is corrupt, run `nefia config push` on "
        "another server to replace it"
    )
    file: Public[str]
    what: Public[str]
    """What is wrong with the file."""

"""The messages between the daemon and its share fence: one JSON object each, over SOCK_SEQPACKET.

A fence that still holds writes back outlives an upgrade. So add only fields with defaults, and
never change a message's meaning. Times are seconds on CLOCK_BOOTTIME.
"""

from pathlib import Path
from typing import TypeAlias

import msgspec
from msgspec import Struct

from nefia.guard.ipc import Share

DIRECTORY = Path("/run/nefia-shares")
"""Like the cache and the ruleset, it is empty after a boot."""
MAX_MESSAGE_BYTES = 128 * 1024
STATUS_SECONDS = 1.0
"""The longest pause between two messages of a fence that works."""
STEP_SECONDS = 5.0
"""How long the fence waits for a server during a request."""


def socket_of(name: str) -> Path:
    """`name` tells the fences of several daemons on one machine apart."""
    return DIRECTORY / f"{name}.sock"


def record_of(name: str) -> Path:
    """Return the file that exists while a fence holds any share."""
    return DIRECTORY / f"{name}.json"


class View(Struct, frozen=True):
    """What a node knows of its cluster."""

    cluster_id: str
    epoch: int
    term: int
    """The node's own term."""
    tenure_term: int
    """The term of the newest tenure that it knows to be committed."""

    def supersedes(self, lease: View) -> bool:
        """Return True if another node may have run the services since this node's `lease`.

        A leader gets its lease only once it knows all earlier tenures. So a tenure up to that term
        is its own, or has been judged already. A recovery may have lost the record of one.
        """
        is_same_history = self.cluster_id == lease.cluster_id and self.epoch <= lease.epoch
        return not is_same_history or self.tenure_term > lease.term


class _Message(Struct, frozen=True, tag_field="is"):
    pass


# From the daemon.


class Seen(_Message, frozen=True, tag="seen"):
    """The node has learned this, in whichever role."""

    view: View


class Renew(_Message, frozen=True, tag="renew"):
    """The node leads, and knows all earlier tenures. Writes pass until `end`."""

    view: View
    end: float


class Hold(_Message, frozen=True, tag="hold"):
    """Put a share behind the gate, because a service is about to start on it."""

    seq: int
    share: Share


class Release(_Message, frozen=True, tag="release"):
    """Let go of a share, whose services have ended and whose sync has succeeded."""

    seq: int
    share: Share


class Probe(_Message, frozen=True, tag="probe"):
    """Answer as for `Hold`, but change nothing."""

    seq: int
    share: Share


class Leave(_Message, frozen=True, tag="leave"):
    """nefia stops on this node. Discard what is still held, since nobody will ask for that."""


Request: TypeAlias = Hold | Release | Probe
ToFence: TypeAlias = Seen | Renew | Request | Leave


# From the fence.


class Answer(_Message, frozen=True, tag="answer"):
    """The answer to the request with the same `seq`. On success, both texts are empty."""

    seq: int
    error: str = ""
    """Why it has failed this time."""
    unfit: str = ""
    """Why this machine cannot fence the share at all."""


class Status(_Message, frozen=True, tag="status"):
    """It comes first, then before each answer, and at least every `STATUS_SECONDS`."""

    held: tuple[Share, ...] = ()
    failure: str = ""
    """Why the writes behind the gate could not be discarded."""


FromFence: TypeAlias = Answer | Status

encode = msgspec.json.Encoder().encode
to_fence: msgspec.json.Decoder[ToFence] = msgspec.json.Decoder(ToFence)
from_fence: msgspec.json.Decoder[FromFence] = msgspec.json.Decoder(FromFence)

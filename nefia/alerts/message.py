"""A message for a person, and what makes its text harmless in a chat."""

from typing import Literal, TypeAlias

from msgspec import Struct

from nefia.base.text import printable

ALERTS_QUEUE = "_alerts"
"""Holds the messages until they are sent. A task's host is its channel."""
MAX_TITLE_CHARACTERS = 140
MAX_BODY_CHARACTERS = 1800
"""With the title, a message stays below the 2,000 characters that Discord accepts."""

Tone: TypeAlias = Literal["failure", "warning", "success", "info"]
"""Apprise's types, from which a service takes a colour or a priority."""

_INERT = {
    "@": "@\N{ZERO WIDTH SPACE}",  # @channel, @everyone, @alice
    "<": "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}",  # <!here>, <users/all>, <at>, HTML
    ">": "\N{SINGLE RIGHT-POINTING ANGLE QUOTATION MARK}",
    "](": "] (",  # A Markdown link, which could hide where it leads.
}


class Message(Struct, frozen=True):
    """It is stored in the queue, so its fields must stay readable."""

    title: str
    body: str
    tone: Tone = "info"

    def inert(self) -> Message:
        """Return the message within its limits, and so that no name in it can mention anybody."""
        body = "\n".join(map(_inert, self.body.split("\n")))
        if len(body) > MAX_BODY_CHARACTERS:
            body = f"{body[:MAX_BODY_CHARACTERS]}..."
        title = _inert(printable(self.title, MAX_TITLE_CHARACTERS))
        return Message(title, body, self.tone)


def _inert(line: str) -> str:
    line = printable(line, MAX_BODY_CHARACTERS)
    for active, inert in _INERT.items():
        line = line.replace(active, inert)
    return line

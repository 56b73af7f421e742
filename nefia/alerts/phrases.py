"""The headline and the sentence for one condition in a message.

They are made from its public data alone, so that no message holds a program's output.
"""

from __future__ import annotations

import ipaddress
import re

from nefia.api.public import HIDDEN, public
from nefia.base.text import printable
from nefia.state.cluster.conditions import LocatedCondition

MAX_HEADLINE_CHARACTERS = 80
MAX_SENTENCE_CHARACTERS = 500
LEFT_OUT = "[...]"
PUBLIC_ADDRESS = "(a public address)"

_ADDRESS = re.compile(
    r"(?<![\w.])\d{1,3}(\.\d{1,3}){3}|(?<![\w:])[23][0-9a-f]{3}(:[0-9a-f]{0,4}){2,7}", re.IGNORECASE
)
"""Matches IPv4 addresses, and the IPv6 addresses of the internet."""
_HIDDEN_REASON = re.compile(
    rf"([:;]|, since|, because) {re.escape(HIDDEN)}(?=$| ?[.;)])| \({re.escape(HIDDEN)}\)"
)
_INTERNAL = [
    ipaddress.ip_network(each)
    for each in (
        *("0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8"),
        *("169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16"),
    )
]


def headline_of(located: LocatedCondition) -> str:
    """Return the condition's point in a few words.

    If they are too many, its code stands in. They are never cut, since the point may come last.
    """
    remark = public(located.condition).read(located.kind)
    if remark and remark.headline:
        said = _with_node(located.node_id, safe(remark.filled(remark.headline)))
    else:
        said = re.split(r"; |\. ", sentence_of(located))[0]
    if len(said) > MAX_HEADLINE_CHARACTERS or LEFT_OUT in said:
        return _with_node(located.node_id, located.condition.code.replace("_", " "))
    return said


def sentence_of(located: LocatedCondition) -> str:
    said = public(located.condition).message
    if said == HIDDEN:  # Only a later version knows its code, or its data have not fitted.
        said = located.condition.code
    said = printable(safe(said), MAX_SENTENCE_CHARACTERS).removesuffix(".")
    return _with_node(located.node_id, said)


def _with_node(node_id: str, said: str) -> str:
    """Begin the text with the node's id, unless it names the node already."""
    is_named = node_id in re.split(r"[\s,;:']", said)
    return said if is_named or not node_id else f"{node_id}: {said}"


def safe(text: str) -> str:
    """Tidy a public text, and hide all public addresses: any might tell where somebody lives."""

    def hidden(found: re.Match[str]) -> str:
        try:
            address = ipaddress.ip_address(found[0])
        except ValueError:
            return PUBLIC_ADDRESS if "::" in found[0] or found[0].count(":") > 5 else found[0]
        return found[0] if any(address in each for each in _INTERNAL) else PUBLIC_ADDRESS

    # A hidden reason goes with its punctuation. A hidden name leaves a gap in its sentence.
    text = _HIDDEN_REASON.sub("", text).replace(HIDDEN, LEFT_OUT)
    return _ADDRESS.sub(hidden, text)

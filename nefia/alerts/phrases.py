"""The headline, the sentence and the step for one condition in a message.

They are made from its public data alone, so that no message holds a program's output.
"""

import ipaddress
import re

from nefia.api.public import in_words, public_fact, public_remedy, public_title
from nefia.base.text import names_node, printable
from nefia.state.cluster.conditions import LocatedCondition

MAX_HEADLINE_CHARACTERS = 80
MAX_SENTENCE_CHARACTERS = 500
PUBLIC_ADDRESS = "(a public address)"

_ADDRESS = re.compile(
    r"(?<![\w.])\d{1,3}(\.\d{1,3}){3}|(?<![\w:])[23][0-9a-f]{3}(:[0-9a-f]{0,4}){2,7}", re.IGNORECASE
)
"""Matches IPv4 addresses, and the IPv6 addresses of the internet."""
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
    said = _with_node(located.node_id, safe(public_title(located.condition)))
    if len(said) > MAX_HEADLINE_CHARACTERS:
        return _with_node(located.node_id, in_words(located.condition.code))
    return said


def sentence_of(located: LocatedCondition) -> str:
    """Return what is wrong."""
    said = printable(safe(public_fact(located.condition)), MAX_SENTENCE_CHARACTERS)
    return _with_node(located.node_id, said.removesuffix("."))


def step_of(located: LocatedCondition) -> str:
    """Return what to do."""
    said = safe(public_remedy(located.condition)) or "Run nefia why."
    return printable(said, MAX_SENTENCE_CHARACTERS)


def _with_node(node_id: str, said: str) -> str:
    """Begin the text with the node's id, unless it names the node already."""
    return said if not node_id or names_node(said, node_id) else f"{node_id}: {said}"


def safe(text: str) -> str:
    """Hide all public addresses: any might tell where somebody lives."""

    def hidden(found: re.Match[str]) -> str:
        try:
            address = ipaddress.ip_address(found[0])
        except ValueError:
            return PUBLIC_ADDRESS if "::" in found[0] or found[0].count(":") > 5 else found[0]
        return found[0] if any(address in each for each in _INTERNAL) else PUBLIC_ADDRESS

    return _ADDRESS.sub(hidden, text)

"""One condition, and the words for it in a message.

It is worded again from its public data, so that no message holds a program's output.
"""

from __future__ import annotations

import ipaddress
import re

from attrs import frozen

from nefia.api.history import ConditionKey
from nefia.api.public import HIDDEN, public
from nefia.api.remarks import Coded, Remark, kind_of
from nefia.api.remarks.faults import MemberUnreachable, ServiceDown
from nefia.api.remarks.forwarding import ForwardingOff
from nefia.api.remarks.ports import PortDiverted
from nefia.base.text import printable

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


@frozen
class Trouble:
    """A condition, and the member that it concerns, or "" for the whole cluster."""

    node_id: str
    condition: Coded
    subject: tuple[str, ...] = ()

    @property
    def key(self) -> ConditionKey:
        return self.condition.code, *self.subject

    @property
    def kind(self) -> type[Remark]:
        """A code that only a later version knows declares nothing."""
        return kind_of(self.condition.code) or Remark

    @property
    def is_dead_machine(self) -> bool:
        return self.kind is MemberUnreachable

    @property
    def is_outage(self) -> bool:
        """Whether a service that is down is an outage depends on the service: see `is_vital`."""
        if diverted := self.condition.read(PortDiverted):
            return diverted.protocol == "UDP"  # The other port is the portal's.
        return self.kind.is_outage and self.kind is not ServiceDown

    @property
    def is_whole_outage(self) -> bool:
        """Whether a service is certainly of no use to any client. That stops the heartbeat."""
        if off := self.condition.read(ForwardingOff):
            return not all(each.startswith("net.ipv6.") for each in off.sysctls)
        return self.is_outage and self.kind.is_certain and not self.kind.is_partial

    def headline(self) -> str:
        """Return its point in a few words. Nothing is cut short, since the point may come last."""
        remark = public(self.condition).read(self.kind)
        if remark and remark.headline:
            said = self._with_node(safe(remark.filled(remark.headline)))
        else:
            said = re.split(r"; |\. ", self.sentence())[0]
        if len(said) > MAX_HEADLINE_CHARACTERS or LEFT_OUT in said:
            return self._with_node(self.condition.code.replace("_", " "))
        return said

    def sentence(self) -> str:
        said = public(self.condition).message
        if said == HIDDEN:  # Only a later version knows its code, or its data have not fitted.
            said = self.condition.code
        return self._with_node(printable(safe(said), MAX_SENTENCE_CHARACTERS).removesuffix("."))

    def _with_node(self, said: str) -> str:
        is_named = self.node_id in re.split(r"[\s,;:']", said)
        return said if is_named or not self.node_id else f"{self.node_id}: {said}"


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

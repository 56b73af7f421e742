"""Words the messages, for somebody who reads them on a phone while doing something else.

The title names the cluster and what has happened. The body says first whether clients are served,
and then what is wrong on which machine, and what to do. Every condition is worded again from its
public data, so that no message holds a program's output.
"""

from __future__ import annotations

import ipaddress
import re
import textwrap
from collections.abc import Iterator, Sequence

from attrs import frozen

from nefia.alerts.message import MAX_BODY_CHARACTERS, Message, Tone
from nefia.api.history import Failover
from nefia.api.public import HIDDEN, public, public_data
from nefia.api.remarks import Coded, Remark, kind_of
from nefia.api.remarks.faults import MemberUnreachable, ServiceDown
from nefia.api.remarks.node import DisksStalled
from nefia.api.services import ServiceStatus
from nefia.api.status import Status
from nefia.base.text import format_duration, format_second, printable
from nefia.config.schema.services import KINDS

MAX_HEADLINE_CHARACTERS = 80
MAX_SENTENCE_CHARACTERS = 500
MAX_LIST_CHARACTERS = 200
FOOTER_CHARACTERS = 2 * MAX_LIST_CHARACTERS + 150
"""The room for the lists of what has not fitted and of what is still wrong, and for the time."""
LEFT_OUT = "[...]"
SEE_DETAILS = "For the details, run nefia cluster conditions."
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

    @property
    def kind(self) -> type[Remark]:
        """A code that only a later version knows declares nothing."""
        return kind_of(self.condition.code) or Remark

    @property
    def is_dead_machine(self) -> bool:
        return self.condition.code == MemberUnreachable.code()

    @property
    def is_outage(self) -> bool:
        """Whether a service that is down is an outage depends on the service: see `is_vital`."""
        return self.kind.is_outage and self.kind is not ServiceDown


@frozen(kw_only=True)
class Situation:
    """The cluster at the moment of a message."""

    cluster: str
    leader: str
    services: Sequence[ServiceStatus]
    """Those of the leader."""
    is_last_majority: bool
    """A voter is missing, and the cluster would not survive the loss of another."""
    open: Sequence[Trouble]


@frozen(kw_only=True)
class News:
    """What has happened since the last message."""

    utc_ms: int
    """When the first of it was recorded."""
    failovers: Sequence[Failover] = ()
    begun: Sequence[Trouble] = ()
    ended: Sequence[Trouble] = ()
    passed: Sequence[Trouble] = ()
    """These have both begun and ended."""

    @property
    def unproven(self) -> list[Trouble]:
        """Those that may have ended only because no client tries any more."""
        return [each for each in (*self.ended, *self.passed) if each.kind.needs_traffic]


def report(situation: Situation, news: News) -> Message:
    """Return the one message for all of the news."""
    begun = sorted(news.begun, key=lambda each: (not each.is_outage, not each.is_dead_machine))
    opening = [
        _service(situation, is_unproven=bool(news.unproven)),
        *map(_move, news.failovers[-2:]),
    ]
    if situation.is_last_majority and not _is_outage(situation):
        opening.append("If another machine fails, the cluster stops.")
    items = [
        *((each, _beginning(each)) for each in begun),
        *((each, _passing(each)) for each in news.passed),
        *((each, _end(each)) for each in news.ended),
    ]
    paragraphs = [" ".join(opening)]
    if news.failovers and not begun:
        old = news.failovers[-1].old
        paragraphs.append(f"To find the cause, run nefia cluster history, and read {old}'s log.")
    room = MAX_BODY_CHARACTERS - FOOTER_CHARACTERS
    while items and sum(map(len, paragraphs)) + len(items[0][1]) <= room:
        paragraphs.append(items.pop(0)[1])
    if items:
        paragraphs.append(f"{len(items)} more: {_briefly([each for each, _ in items])}.")
    told = {(each.node_id, each.condition.code) for each in begun}
    if older := [it for it in situation.open if (it.node_id, it.condition.code) not in told]:
        paragraphs.append(f"Still wrong: {_briefly(older)}.")
    closing = f"This was at {format_second(news.utc_ms / 1000)}."
    paragraphs.append(f"{closing} {SEE_DETAILS}" if begun or older else closing)
    title = f"{situation.cluster}: {_headline(situation, news, begun)}"
    return Message(title, "\n\n".join(paragraphs), _tone(situation, news))


def unworded(cluster: str) -> Message:
    """Stands in for a `report` that has failed."""
    body = f"A bug keeps nefia from saying what it is. {SEE_DETAILS}"
    return Message(f"{cluster}: something has happened", body, "warning")


def _headline(situation: Situation, news: News, begun: Sequence[Trouble]) -> str:
    if begun:
        more = f" (and {len(begun) - 1} more)" if len(begun) > 1 else ""
        return _name(begun[0]) + more
    if news.failovers:
        old, new = news.failovers[0].old, news.failovers[-1].new
        return f"failover to {new}" if old != new else f"the services were interrupted on {new}"
    if news.unproven:
        return f"no longer seen: {_name(news.unproven[0])}"
    if _is_clear(situation):
        return "all clear"
    first = [*news.ended, *news.passed][0]
    return f"{first.node_id} is back" if first.is_dead_machine else f"over: {_name(first)}"


def _tone(situation: Situation, news: News) -> Tone:
    if _is_outage(situation):
        return "failure"
    return "warning" if news.begun or news.failovers else "success"


def is_vital(service: ServiceStatus) -> bool:
    """Clients are served without the portal. A kind that is unknown here is an embedded one."""
    return service.kind not in KINDS or KINDS[service.kind].is_vital


def _down(situation: Situation) -> list[ServiceStatus]:
    """Return the services that do not run.

    That leaves out a portal that is only slow to start, and workers whose jobs are finishing.
    """
    down = (it for it in situation.services if it.state != "running" and not it.awaits_jobs)
    return [each for each in down if is_vital(each) or each.error]


def _outages(situation: Situation) -> list[Trouble]:
    """A dead member's conditions stay open, but only the leader serves clients."""
    return [it for it in situation.open if it.is_outage and it.node_id in ("", situation.leader)]


def _is_outage(situation: Situation) -> bool:
    return bool(_outages(situation)) or any(map(is_vital, _down(situation)))


def _is_clear(situation: Situation) -> bool:
    is_down = any(each.wanted for each in _down(situation))
    return not (situation.open or is_down or situation.is_last_majority)


def _service(situation: Situation, *, is_unproven: bool = False) -> str:
    """Say whether clients are served. See `News.unproven`."""
    leader, down = situation.leader, _down(situation)
    names = ", ".join(each.name for each in down)
    if any(map(is_vital, down)):
        if all(each.state != "running" for each in situation.services):
            return f"Clients are NOT served: no service runs on the leader {leader}."
        return f"Clients are NOT fully served. Not running on the leader {leader}: {names}."
    if outages := _outages(situation):
        if all(each.kind.is_partial for each in outages):
            return f"Some clients are not served, although {leader} leads."
        return f"Clients are NOT served, although {leader} leads."
    if is_unproven:
        return f"{leader} leads, and no client is seen to fail."
    if down:
        return f"Clients are served by {leader}, but {names} does not run."
    return f"Clients are served by {leader}." if situation.services else f"{leader} leads."


def _move(failover: Failover) -> str:
    causes = ", then ".join(_safe(str(public_data(each))) for each in failover.causes)
    moved = f"The services moved from {failover.old} to {failover.new} ({causes})"
    if failover.old == failover.new:
        moved = f"The services were interrupted on {failover.new} ({causes})"
    if failover.down or failover.downtime_ms is None:
        return f"{moved}."
    return f"{moved}; they paused for {_duration(failover.downtime_ms / 1000)}."


def _beginning(trouble: Trouble) -> str:
    remedy = trouble.kind.remedy.replace("`", "")
    return f"{_sentence(trouble)}. {remedy or 'Run nefia cluster why.'} [{trouble.condition.code}]"


def _passing(trouble: Trouble) -> str:
    if trouble.kind.needs_traffic:
        return _end(trouble)
    return f"For a short time only: {_sentence(trouble)}. [{trouble.condition.code}]"


def _end(trouble: Trouble) -> str:
    if trouble.is_dead_machine:
        return f"{trouble.node_id} is back."
    if trouble.kind.needs_traffic:
        return (
            f"No longer seen: {_sentence(trouble)}. Either it works again, or nobody has tried "
            f"since. To find out, run nefia tunnel test. [{trouble.condition.code}]"
        )
    return f"No longer true: {_sentence(trouble)}. [{trouble.condition.code}]"


def _name(trouble: Trouble) -> str:
    """Return the sentence's first clause, for a title."""
    clause = re.split(r"; |\. ", _sentence(trouble))[0]
    # A number or an address that is cut short would read as another one.
    return textwrap.shorten(clause, MAX_HEADLINE_CHARACTERS, placeholder="...")


def _sentence(trouble: Trouble) -> str:
    if trouble.is_dead_machine:
        return f"{trouble.node_id} is down"
    said = public(trouble.condition).message
    if said == HIDDEN:  # Only a later version knows its code, or its data have not fitted.
        said = trouble.condition.code
    said = printable(_safe(said), MAX_SENTENCE_CHARACTERS).removesuffix(".")
    is_named = trouble.node_id in re.split(r"[\s,;:']", said)
    return said if is_named or not trouble.node_id else f"{trouble.node_id}: {said}"


def _briefly(troubles: Sequence[Trouble]) -> str:
    names = (
        f"{each.node_id} is down"
        if each.is_dead_machine
        else " on ".join(filter(None, (each.condition.code, each.node_id)))
        for each in troubles
    )
    return printable(", ".join(dict.fromkeys(names)), MAX_LIST_CHARACTERS)


def _safe(text: str) -> str:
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


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 60 else format_duration(round(seconds))


# A lost quorum. One server sends these by itself, so they say only what it knows.


def quorum_lost(cluster: str, status: Status, seconds: float) -> Message:
    """`status` is that of the sender, which has had no leader or no commit for this long."""
    if status.leader_id is None:
        headline = f"{status.node_id} has no leader, clients may not be served"
        sentences = [*_without_leader(status, seconds)]
    else:
        headline = "the cluster can store no changes"
        sentences = [*_without_commits(status, seconds)]
    if silent := ", ".join(each.id for each in status.evidence.peers if not each.connected):
        sentences.append(f"It does not reach {silent}: check the power and the network there.")
    for stalled in status.find(DisksStalled):
        sentences.append(f"The disk has stalled on {', '.join(stalled.nodes)}: check that storage.")
    sentences.append(f"For more, run nefia cluster why on {status.node_id}.")
    return Message(f"{cluster}: {headline}", " ".join(sentences), "failure")


def _without_leader(status: Status, seconds: float) -> Iterator[str]:
    node = status.node_id
    yield f"Clients are NOT served, unless other machines work on without {node}."
    yield f"{node} has had no leader for {_duration(seconds)}, so it runs no services."


def _without_commits(status: Status, seconds: float) -> Iterator[str]:
    node = status.node_id
    if not status.is_leader:
        yield f"{node} cannot tell whether the leader {status.leader_id} still serves clients."
    elif any(each.state != "running" for each in filter(is_vital, status.services)):
        yield f"Not all services run on the leader {node}, so clients may not be served."
    elif status.services:
        yield f"Clients are still served by {node}, but a failover would not work."
    yield f"{node} has seen no change stored for {_duration(seconds)}."


def node_failed(cluster: str, node_id: str, seconds: float) -> Message:
    """The sender's daemon runs, but its node does not start again after an error of its disk."""
    body = (
        f"{node_id} cannot tell whether clients are served. It has been out of the cluster for "
        f"{_duration(seconds)}, because it cannot use its data directory. Check its disk and its "
        "free space, and run nefia cluster status there."
    )
    return Message(f"{cluster}: the disk of {node_id} fails", body, "failure")


def quorum_back(situation: Situation, node_id: str, seconds: float) -> Message:
    """Ends the message that `node_id` has sent about a loss, which has lasted this long."""
    body = (
        f"{_service(situation)} After about {_duration(seconds)}, {node_id} is in a cluster again "
        "that has a leader and stores changes."
    )
    if situation.is_last_majority:
        body += " If another machine fails, the cluster stops."
    if situation.open:
        body += f"\n\nStill wrong: {_briefly(situation.open)}."
    headline = "all clear" if _is_clear(situation) else f"{node_id} has a working leader again"
    return Message(f"{situation.cluster}: {headline}", body, "success")

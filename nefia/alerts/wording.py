"""Words the messages, for somebody who reads them on a phone while doing something else.

The title names the cluster and what has happened. The body says first whether clients are served,
and then what is wrong on which machine, and what to do.

The news comes from the history, which lags. So the present tense is used only for what the
`Situation` confirms.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from nefia.alerts.message import MAX_BODY_CHARACTERS, MAX_TITLE_CHARACTERS, Message, Tone
from nefia.alerts.news import News, is_return_to_holder
from nefia.alerts.phrases import headline_of, safe, sentence_of, step_of
from nefia.alerts.situation import Clients, Situation, is_crashing
from nefia.api.history import Failover
from nefia.api.judgement import is_vital
from nefia.api.public import public_data, whole
from nefia.api.remarks import Cause, Impact
from nefia.api.remarks.causes import ByResignation, BySwitchover, Requested, stalled_on
from nefia.api.remarks.faults import MemberUnreachable
from nefia.api.remarks.node import DisksStalled
from nefia.api.status import Status
from nefia.base.text import first_sentence, format_duration, format_second, printable
from nefia.state.cluster.conditions import LocatedCondition

MAX_LIST_CHARACTERS = 200
LONG_PAUSE_SECONDS = 10.0
"""After a pause this long, the outage is the news, and not the move."""
SEE_DETAILS = "For the details, run nefia cluster conditions."
LAST_MAJORITY = "If another machine fails, the cluster stops."

_BAD_HEADLINES = {
    Clients.IN_DOUBT: "clients may not be served",
    Clients.PARTLY_SERVED: "some clients are not served",
    Clients.NOT_SERVED: "clients are not fully served",
}


class _Item(NamedTuple):
    """The words for one condition in the news."""

    headline: str
    paragraph: str


def report(situation: Situation, news: News) -> Message:
    """Return the one message for all of the news."""
    begun = sorted(news.begun, key=lambda each: _rank(situation, each))
    ended = sorted(news.ended, key=lambda each: _rank(situation, each))
    items = [
        *(_beginning(situation, each) for each in begun),
        *(_end(situation, each, was_told=True) for each in ended),
        *(_end(situation, each, was_told=False) for each in news.passed),
    ]
    opening = [_service(situation, is_unproven=bool(news.unproven)), *_moves(news.failovers)]
    if situation.is_last_majority:
        opening.append(LAST_MAJORITY)
    head = [" ".join(opening)]
    if news.failovers and not (begun or is_return_to_holder(news.failovers[-1])):
        last = news.failovers[-1]
        logs = "the machines' logs" if last.downtime_ms is None else f"{last.old}'s log"
        head.append(f"To find the cause, run nefia cluster history, and read {logs}.")
    told = {each.key for each in (*begun, *news.ended, *news.passed)}
    foot = [*_lists(situation, [each for each in situation.open if each.key not in told])]
    closing = f"This was at {format_second(news.utc_ms / 1000)}."
    foot.append(f"{closing} {SEE_DETAILS}" if situation.open else closing)
    room = MAX_BODY_CHARACTERS - len("\n\n".join(head + foot))
    body = "\n\n".join([*head, *_fitting(items, room), *foot])
    title = _title(situation.cluster, _headline(situation, news, items))
    return Message(title, body, _tone(situation, is_bad_news=bool(begun or news.failovers)))


def unworded(cluster: str) -> Message:
    """Stands in for a `report` that has failed."""
    body = f"A bug keeps nefia from saying what it is. {SEE_DETAILS}"
    return Message(_title(cluster, "something has happened"), body, "warning")


def _rank(situation: Situation, located: LocatedCondition) -> tuple[bool, ...]:
    """What holds comes first, and of that an outage, and then a dead machine."""
    holds = located.key in situation.holding
    return not holds, not situation.hits_clients(located), not located.is_dead_machine


def _fitting(items: Sequence[_Item], room: int) -> Iterator[str]:
    """Yield the paragraphs that fit, and then a list of the others."""
    room -= MAX_LIST_CHARACTERS + len("\n\n999 more: ....")
    for number, item in enumerate(items):
        room -= len(f"\n\n{item.paragraph}")
        if room < 0:
            rest = items[number:]
            yield f"{len(rest)} more: {_listed(each.headline for each in rest)}."
            return
        yield item.paragraph


# The title.


def _title(cluster: str, headline: str) -> str:
    """If both do not fit, the cluster's name gives way."""
    room = MAX_TITLE_CHARACTERS - len(f"...: {headline}")
    return f"{printable(cluster, max(room, 0))}: {headline}"


def _headline(situation: Situation, news: News, items: Sequence[_Item]) -> str:
    longest = max(news.failovers, key=_pause_seconds, default=None)
    was_outage = longest is not None and _pause_seconds(longest) >= LONG_PAUSE_SECONDS
    if longest and was_outage and not situation.clients.is_bad:
        return f"the services were down for {_pause(longest)}"
    if news.begun:
        more = f" (and {len(news.begun) - 1} more)" if len(news.begun) > 1 else ""
        change = items[0].headline + more
    else:
        change = _change(situation, news, items)
    # During an outage, the title says what clients see, unless the news is that very outage.
    is_outage = any(it.key in situation.holding and situation.hits_clients(it) for it in news.begun)
    if situation.clients.is_bad and not is_outage:
        return f"{_BAD_HEADLINES[situation.clients]} ({change})"
    return change


def _change(situation: Situation, news: News, items: Sequence[_Item]) -> str:
    """Return the headline of news that has no beginning."""
    if news.failovers:
        old = news.failovers[0].old
        new = news.failovers[-1].new
        return f"failover to {new}" if old != new else f"the services were interrupted on {new}"
    if news.unproven:
        return _end(situation, news.unproven[0], was_told=True).headline
    has_relapsed = any(each.key in situation.holding for each in (*news.ended, *news.passed))
    if situation.is_clear and not has_relapsed:
        return "all clear"
    return items[0].headline if items else "clients are served again"


def _tone(situation: Situation, *, is_bad_news: bool) -> Tone:
    if situation.clients.is_bad:
        return "failure"
    return "warning" if is_bad_news else "success"


# Whether clients are served.


def _service(situation: Situation, *, is_unproven: bool = False) -> str:
    """See `News.unproven`."""
    leader = situation.leader
    clients = situation.clients
    if clients is Clients.NOT_SERVED:
        return _not_served(situation)
    if clients is Clients.PARTLY_SERVED:
        return f"Some clients are not served, although {leader} leads."
    if clients is Clients.IN_DOUBT:
        return _in_doubt(situation)
    is_limited = situation.judgement.impact is Impact.LIMITATION
    said = [f"Some clients are affected: {_limitations(situation)}."] if is_limited else []
    served = f"{'The others' if is_limited else 'Clients'} are served by {leader}"
    if devices := situation.missing_devices:
        said.append(f"The services run on {leader}, but since their move only {devices}.")
    elif clients is Clients.UNPROVEN or is_unproven:
        said.append(
            f"{leader} leads, and no {'other ' if is_limited else ''}client is seen to fail."
        )
    elif crashing := _listed(each.name for each in situation.services if is_crashing(each)):
        said.append(f"{served} for the moment, but {crashing} has kept failing.")
    else:
        said.append(f"{served}." if situation.services else f"{leader} leads.")
    return " ".join(said)


def _limitations(situation: Situation) -> str:
    if situation.down:
        return f"{_down(situation)} does not run"
    return _listed(headline_of(LocatedCondition("", it)) for it in situation.judgement.conditions)


def _in_doubt(situation: Situation) -> str:
    said = f"Clients may NOT be served, although the services run on {situation.leader}"
    if role := situation.lacked_role:
        return f"{said}: it lacks the role that {role.service} follows."
    if situation.missing_devices and situation.is_move_recent:
        return f"{said}: so far, {situation.missing_devices}."
    return f"{said}."


def _not_served(situation: Situation) -> str:
    leader = situation.leader
    if not any(map(is_vital, situation.down)):
        tunnels = sum(bool(each.detail and each.detail.peer_count) for each in situation.services)
        verdict = "NOT fully served" if tunnels > 1 else "NOT served"
        return f"Clients are {verdict}, although {leader} leads."
    does_any_run = any(each.state == "running" for each in situation.services)
    verdict = "NOT fully served" if does_any_run else "NOT served"
    return f"Clients are {verdict}. Not running on the leader {leader}: {_down(situation)}."


def _down(situation: Situation) -> str:
    names = (it.name if it.wanted else f"{it.name} (stopped on purpose)" for it in situation.down)
    return _listed(names)


# Failovers.


def _moves(failovers: Sequence[Failover]) -> Iterator[str]:
    """Word the last failover, and the worst of those before it."""
    if earlier := failovers[:-1]:
        yield _move(max(earlier, key=_pause_seconds))
    yield from map(_move, failovers[-1:])


def _move(failover: Failover) -> str:
    said = f"The services moved from {failover.old} to {failover.new}"
    if failover.old == failover.new:
        said = f"The services were interrupted on {failover.new}"
    if causes := ", then ".join(filter(None, map(_cause, failover.causes))):
        said += f" ({safe(causes)})"
    if failover.downtime_ms is None:
        said += "; they were down for an unknown time, as when all machines have been off"
    elif not failover.down:
        said += f"; they paused for {_pause(failover)}"
    return f"{said}. Then {failover.devices}." if failover.devices else f"{said}."


def _cause(cause: Cause) -> str:
    """Word a cause that will stand in brackets. So its own reason follows a colon instead."""
    if isinstance(cause, BySwitchover | ByResignation) and cause.cause != Requested():
        return ": ".join(filter(None, (cause.code(), _cause(cause.cause))))
    return whole(str(public_data(cause)))


def _pause_seconds(failover: Failover) -> float:
    return math.inf if failover.downtime_ms is None else failover.downtime_ms / 1000


def _pause(failover: Failover) -> str:
    if failover.downtime_ms is None:
        return "an unknown time"
    duration = _duration(failover.downtime_ms / 1000)
    return f"more than {duration}" if failover.down else duration


# Conditions.


def _beginning(situation: Situation, located: LocatedCondition) -> _Item:
    located = situation.holding.get(located.key, located)
    if located.is_dead_machine:
        return _machine(situation, located)
    if stopped := situation.stopped_service(located):
        return _stopped(stopped)
    headline = headline_of(located)
    paragraph = f"{sentence_of(located)}. {step_of(located)} [{located.condition.code}]"
    if located.key in situation.holding:
        return _Item(headline, paragraph)
    if located.key in situation.gone:
        return _Item(f"over for now: {headline}", f"Over for now: {paragraph}")
    return _Item(f"last known: {headline}", f"Last known: {paragraph}")


def _machine(situation: Situation, located: LocatedCondition) -> _Item:
    node = located.node_id
    if located.key not in situation.holding:
        now = "answers for now" if located.key in situation.gone else "is no member any more"
        return _Item(f"{node} was away", f"{node} was away, and {now}.")
    fault = located.condition.read(MemberUnreachable)
    if node in situation.drained:
        said = (
            f"{node} is in maintenance, and does not answer. Unless somebody is working on it, "
            "check its power and network. Then end the maintenance, in the portal or with "
            f"nefia cluster resume {node}."
        )
    elif fault and fault.is_stopped:
        said = f"{node} is down: its daemon was stopped. {step_of(located)}"
    elif fault and fault.dials_in:
        said = f"{node} is up, but {situation.leader} cannot connect to it. {step_of(located)}"
    else:
        said = f"{node} is down, or cut off from {situation.leader}. {step_of(located)}"
    return _Item(_brief(situation, located), f"{said} [{located.condition.code}]")


def _stopped(service: str) -> _Item:
    return _Item(
        f"{service} is now stopped on purpose",
        f"The service {service} had failed, and an operator has stopped it. To start it again, "
        f"run nefia service start {service}.",
    )


def _end(situation: Situation, located: LocatedCondition, *, was_told: bool) -> _Item:
    """`was_told` is False if its beginning is in the same news."""
    if located.key in situation.holding:
        again = _beginning(situation, located)
        return _Item(f"again: {again.headline}", f"Again, after a pause: {again.paragraph}")
    if stopped := situation.stopped_service(located):
        return _stopped(stopped)
    if located.is_dead_machine:
        node = located.node_id
        said = f"{node} is back." if was_told else f"{node} was away, and is back."
        return _Item(f"{node} is back", said)
    code = located.condition.code
    if located.kind.needs_traffic:
        return _Item(
            f"no longer seen: {headline_of(located)}",
            f"No longer seen: {headline_of(located)}. Either it works again, or nobody has tried "
            f"since. To find out, run nefia tunnel test. [{code}]",
        )
    label = "No longer true" if was_told else "It came and went"
    return _Item(f"over: {headline_of(located)}", f"{label}: {headline_of(located)}. [{code}]")


def _lists(situation: Situation, conditions: Sequence[LocatedCondition]) -> Iterator[str]:
    """List the open conditions that are no news, by what is known of them now."""
    holding: list[str] = []
    gone: list[str] = []
    unchecked: list[str] = []
    for each in conditions:
        if each.key in situation.holding:
            holding.append(_brief(situation, each))
        elif each.key not in situation.gone:
            unchecked.append(_brief(situation, each))
        elif not situation.stopped_service(each):
            gone.append(_brief(situation, each))
    if holding:
        yield f"Still wrong: {_listed(holding)}."
    if gone:
        yield f"Over for now, but it may return: {_listed(gone)}."
    if unchecked:
        yield f"Last known, and not checked since: {_listed(unchecked)}."


def _brief(situation: Situation, located: LocatedCondition) -> str:
    node = located.node_id
    if not located.is_dead_machine:
        said = " on ".join(filter(None, (located.condition.code, node)))
        names = safe(" ".join(each for each in located.subject if each != node))
        return f"{said} ({names})" if names else said
    if located.key not in situation.holding:
        return f"{node} was away"
    if node in situation.drained:
        return f"{node} is silent in maintenance"
    fault = situation.holding[located.key].condition.read(MemberUnreachable)
    return f"{node} is cut off" if fault and fault.dials_in else f"{node} is down"


def _listed(names: Iterable[str]) -> str:
    return printable(", ".join(dict.fromkeys(names)), MAX_LIST_CHARACTERS)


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
        sentences.append(first_sentence(f"{stalled_on(stalled.nodes)}: check both"))
    sentences.append(f"For more, run nefia why on {status.node_id}.")
    return Message(_title(cluster, headline), " ".join(sentences), "failure")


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
    return Message(_title(cluster, f"the disk of {node_id} fails"), body, "failure")


def quorum_back(situation: Situation, node_id: str, seconds: float, is_flapping: bool) -> Message:
    """Ends the message that `node_id` has sent about a loss, which has lasted this long.

    `is_flapping` says that the leader holds back the all-clear for that server. Nor does this
    message call anything else over that is open, since the leader would not know to correct it.
    """
    body = (
        f"{_service(situation)} After about {_duration(seconds)}, {node_id} is in a cluster again "
        "that has a leader and stores changes."
    )
    if situation.is_last_majority:
        body += f" {LAST_MAJORITY}"
    if is_flapping:
        body += f" But {node_id} has been away before, so do not rely on it until the all-clear."
    conditions = [each for each in situation.open if each.key not in situation.gone]
    body = "\n\n".join([body, *_lists(situation, conditions)])
    is_clear = situation.is_clear and not is_flapping
    headline = "all clear" if is_clear else f"{node_id} has a working leader again"
    return Message(_title(situation.cluster, headline), body, _tone(situation, is_bad_news=False))

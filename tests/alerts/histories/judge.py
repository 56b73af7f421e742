"""Reads the messages as a person would, and compares them with what really held.

The delays are those of docs/operate/alert-messages.md and the runbook, for the timeouts of `world`.
"""

import re
from collections.abc import Callable, Iterator
from itertools import groupby, pairwise
from typing import NamedTuple

from tests.alerts.histories.world import NODES, OPTIONS, Made, Record, Truth
from tests.alerts.simulated import MAIL, MONITOR

NOTICE_SECONDS = 12
"""A sender cannot know yet what has changed on another machine within this time."""
GATHER_SECONDS = 15 + 5 * OPTIONS.heartbeat_timeout
AFTER_LOST_QUORUM_SECONDS = 25
DEAD_MACHINE_SECONDS = 5 * OPTIONS.heartbeat_timeout
WARNING_SECONDS = 10
SERVICE_DOWN_SECONDS = 15
LOST_QUORUM_SECONDS = 60
CUT_OFF_AGAIN_SECONDS = 300
RETRY_SECONDS = 60
LATEST_SECONDS = 60
"""A fault is told within this time even if the lead keeps moving."""
LATEST_OUTAGE_SECONDS = 100
"""The same for a service that nefia first tries on each node."""
QUICK_ENDS = 3
"""So many ends of one condition are held back for a minute at most."""
NOT_PRESENT = ("No longer", "It came", "For a short", "Over for now", "Last known")
"""The paragraphs that begin like this do not say that their conditions hold."""


class Violation(NamedTuple):
    rule: str
    at: float


def violations(record: Record) -> Iterator[Violation]:
    yield from false_claims(record)
    for check in (
        _outages,
        _useless_services,
        _past_outages,
        _good_news,
        _lasting_faults,
        _crash_loops,
        _arrivals,
        _heartbeats,
        _counts,
    ):
        yield from check(record)


def false_claims(record: Record) -> Iterator[Violation]:
    for made in record.made:
        at = made.truth.at
        recent = [*_between(record, at - NOTICE_SECONDS, at), made.truth]
        for check in (_of_clients, _of_machines, _of_warnings, _of_title):
            yield from (Violation(rule, at) for rule in check(made, recent))


def _between(record: Record, start: float, end: float) -> list[Truth]:
    return [each for each in record.seconds if start <= each.at <= end]


def _text(made: Made) -> str:
    return f"{made.message.title}\n\n{made.message.body}"


def _texts(record: Record, start: float, end: float) -> list[str]:
    return [_text(each) for each in record.made if start <= each.truth.at <= end]


def _spans(record: Record, holds: Callable[[Truth], bool]) -> Iterator[tuple[float, float]]:
    for is_true, group in groupby(record.seconds, holds):
        if is_true:
            seconds = [*group]
            yield seconds[0].at, seconds[-1].at


# A message claims nothing false.


def _of_clients(made: Made, recent: list[Truth]) -> Iterator[str]:
    body, now = made.message.body, made.truth
    if served := re.match(r"Clients are (?:still )?served by (n\d)", body):
        if now.runs_on != served[1] or now.lacks_nat:
            yield "served, during an outage"
        if all(each.are_devices_lost for each in recent):
            yield "served, while no device gets through"
    if re.match(r"Clients are NOT (fully )?served(?!, unless)", body) and not now.is_outage:
        yield "not served, while they are"
    for node in re.findall(r"(n\d) has had no leader", body):
        if all(each.has_quorum and node not in each.away for each in recent):
            yield "no leader, while there is one"
    if "If another machine fails" in body and not any(each.away for each in recent):
        yield "last majority, while all are there"


def _of_machines(made: Made, recent: list[Truth]) -> Iterator[str]:
    present = "\n".join(it for it in _text(made).splitlines() if not it.startswith(NOT_PRESENT))
    for node in re.findall(r"(n\d) is down", present):
        if not any(node in each.away for each in recent):
            yield "down, while it is back"
        elif all(node in each.in_maintenance for each in recent):
            yield "down, while it is in maintenance"
    for node in re.findall(r"(n\d) is silent in maintenance", present):
        if not any(node in each.away & each.in_maintenance for each in recent):
            yield "silent in maintenance, while it is not"
    for node in re.findall(r"(n\d) (?:was away, and )?(?:is back|answers for now)", present):
        if all(node in each.away for each in recent):
            yield "back, while it is away"


def _of_warnings(made: Made, recent: list[Truth]) -> Iterator[str]:
    for paragraph in made.message.body.splitlines():
        for held in _mentioned(paragraph, recent):
            if not paragraph.startswith(NOT_PRESENT):
                if not any(held):
                    yield "wrong, while it is over"
            elif all(held) and not paragraph.startswith("Last known"):
                yield "over, while it holds"


def _mentioned(paragraph: str, recent: list[Truth]) -> Iterator[list[bool]]:
    """Yield for each warning in the paragraph whether it has held in each recent second."""
    if "service_down" in paragraph:
        yield [each.runs_on is None for each in recent]
    for node in NODES:
        if re.search(rf"low_disk on {node}|{node}: .*\[low_disk", paragraph):
            yield [node in each.full_disks for each in recent]
        if re.search(rf"without_nat on {node}|{node}: .*\[gateway_without_nat", paragraph):
            yield [each.lacks_nat and each.runs_on == node for each in recent]


def _of_title(made: Made, recent: list[Truth]) -> Iterator[str]:
    title, body = made.message.title, made.message.body
    if "..." in title or "something has happened" in title:
        yield "a title without its point"
    if title.endswith("all clear"):
        if "NOT" in body or all(each.is_outage for each in recent):
            yield "all clear, during an outage"
        elif all(each.away or each.full_disks for each in recent):
            yield "all clear, during a fault"
    if made.message.tone == "success" and "NOT" in body:
        yield "green, during an outage"


# What can be detected is told.


def _due(record: Record, start: float, lasting: float, latest: float = LATEST_SECONDS) -> float:
    """Return by when the manual promises to tell of a fault that has to last for so long."""
    seconds = lasting + GATHER_SECONDS
    due = start + seconds
    for before, now in pairwise(record.seconds):
        if now.at <= due and now.term != before.term:
            due = max(due, now.at + seconds)
        if now.at <= due and not before.has_quorum:
            due = max(due, now.at + AFTER_LOST_QUORUM_SECONDS + seconds)
    return min(due, start + latest)


def _outages(record: Record) -> Iterator[Violation]:
    """A lasting outage is told while it lasts."""
    for start, end in _spans(record, lambda it: it.is_outage and not (it.is_stopped or it.is_dark)):
        due = _due(record, start, SERVICE_DOWN_SECONDS, LATEST_OUTAGE_SECONDS)
        if without_quorum := [it.at for it in _between(record, start, due) if not it.has_quorum]:
            cuts = (it for it in record.episodes if it.name == "loose_network_cable")
            was_cut_off = any(each.start < due for each in cuts)
            lasting = CUT_OFF_AGAIN_SECONDS if was_cut_off else LOST_QUORUM_SECONDS
            due = without_quorum[0] + lasting + GATHER_SECONDS
        if end >= due and not any("NOT" in each for each in _texts(record, 0, due)[-1:]):
            yield Violation("an outage is not told", start)


def _useless_services(record: Record) -> Iterator[Violation]:
    for node in NODES:
        for start, end in _spans(record, lambda it, on=node: it.lacks_nat and it.runs_on == on):
            due = _due(record, start, WARNING_SECONDS)
            if end >= due and not any("NOT" in each for each in _texts(record, 0, due)[-1:]):
                yield Violation("a missing NAT is not told", start)


def _good_news(record: Record) -> Iterator[Violation]:
    """All is repaired at the end. Only the end of what has flapped may still be held back."""
    end = record.seconds[-1].at
    texts = _texts(record, 0, end)
    outages = [*_spans(record, lambda it: it.lacks_nat)]
    if texts and "NOT" in texts[-1] and len(outages) <= QUICK_ENDS:
        yield Violation("no good news of the clients", end)
    for node in NODES:
        absences = [*_spans(record, lambda it, node=node: node in it.away)]
        said = re.findall(rf"{node} is down|{node} is back|all clear", "\n".join(texts))
        if len(absences) == 1 and said[-1:] == [f"{node} is down"]:
            yield Violation("no good news of a machine", end)


def _past_outages(record: Record) -> Iterator[Violation]:
    """An outage that nobody could tell at the time is told afterwards, as more than a failover."""
    long_pause = re.compile(r"has had no leader|were down for|paused for (\d\d|\d+m)")
    serving = _spans(record, lambda it: it.has_quorum and it.runs_on is not None)
    calm_from = [start for start, end in serving if end >= start + LATEST_SECONDS]
    for start, end in _spans(record, lambda it: not it.has_quorum):
        due = _due(record, min(each for each in calm_from if each > end), lasting=0)
        texts = _texts(record, start, due)
        if not any(long_pause.search(each) or "Not running on" in each for each in texts):
            yield Violation("a past outage is not told", start)


def _lasting_faults(record: Record) -> Iterator[Violation]:
    """By the due time, the last word on the fault is not that it has ended."""
    for node in NODES:
        for rule, lasting, holds, begun, ended in (
            (
                "a dead machine is not told",
                DEAD_MACHINE_SECONDS,
                lambda it, node=node: node in it.away - it.in_maintenance and it.has_quorum,
                rf"{node} is down",
                rf"{node} (was away|is back)",
            ),
            (
                "a full disk is not told",
                0,
                lambda it, node=node: node in it.full_disks - it.away and it.has_quorum,
                rf"low_disk on {node}|{node}: the disk",
                rf"(No longer true|came and went|Over for now).*({node}: the disk|disk on {node})",
            ),
        ):
            ends = re.compile(f"{ended}|: all clear")
            for start, end in _spans(record, holds):
                due = _due(record, start, lasting)
                texts = _texts(record, 0, due)
                said = [each for each in texts if re.search(begun, each) or ends.search(each)]
                if end >= due and (not said or ends.search(said[-1])):
                    yield Violation(rule, start)


def _crash_loops(record: Record) -> Iterator[Violation]:
    """Three crashes are enough, but the leader may die before it has recorded one."""
    for at in record.crashes[3:4]:
        due = _due(record, at, lasting=0)
        has_quorum = all(each.has_quorum for each in _between(record, at, due))
        texts = _texts(record, 0, due)
        is_told = any(re.search("service vpn (keeps|has kept) failing", each) for each in texts)
        if has_quorum and not is_told:
            yield Violation("a crash loop is not told", at)


def _arrivals(record: Record) -> Iterator[Violation]:
    """A leader may die before it has queued its message. The next leader then makes a new one."""
    working = [*_spans(record, lambda it: it.has_quorum and it.does_channel_work)]
    for made in record.made:
        at = made.truth.at
        if not made.is_queued or len({it.away for it in _between(record, at - 3, at + 2)}) > 1:
            continue
        arrivals = [each.at for each in record.sent if each.message == made.message]
        for start, end in working:
            due = _due(record, max(start, at), RETRY_SECONDS, latest=2 * RETRY_SECONDS)
            if due <= end and not any(each <= due for each in arrivals):
                yield Violation("a message does not arrive", at)


def _heartbeats(record: Record) -> Iterator[Violation]:
    beats = [each.at for each in record.sent if each.channel == MONITOR.name]
    for start, end in _spans(record, lambda it: it.is_outage):
        if any(start + 3 < each < end for each in beats):
            yield Violation("a heartbeat, during an outage", start)
    for start, end in _spans(record, lambda it: not it.is_outage):
        if end > start + 65 and not any(end - 65 <= each <= end for each in beats):
            yield Violation("no heartbeat, while the service runs", end)


# The number of messages is bounded.


def _counts(record: Record) -> Iterator[Violation]:
    arrived = [each for each in record.sent if each.channel == MAIL.name]
    if len(arrived) > sum(each.allowed_messages for each in record.episodes):
        yield Violation("too many messages", 0)
    of_machine = re.compile(r"^\S+ n\d (is down|has no leader)|is back|in a cluster again")
    for episode in record.episodes:
        if episode.name == "loose_network_cable":
            during = (it.message for it in arrived if episode.start <= it.at <= episode.end)
            texts = [f"{each.title}\n{each.body}" for each in during]
            # Other news may bring a machine's news along, which is then no message of its own.
            own = [it for it in texts if not re.search(r"\[(?!member_unr)|services moved", it)]
            if sum(bool(of_machine.search(each)) for each in own) > episode.allowed_messages:
                yield Violation("too many messages for one cable", episode.start)

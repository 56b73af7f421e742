"""Commits a change of people together with its history, and answers a repeat as the first time.

An administrator moves eight people to finance, and the leader dies. With a commit for each person,
some would have moved, and the history would lack that they have gained payroll. So an action first
makes a `Plan`, which tries its steps on a copy and derives the events from the result. It then
commits the steps, the events and its answer as one entry.
"""

from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any

import msgspec
from attrs import frozen
from msgspec.structs import replace

from nefia.api.action import Request
from nefia.api.history import Happening
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.portal import refusal
from nefia.hub.actions.regrouping import GroupChange, Move, findings_of
from nefia.hub.hubs import Hubs
from nefia.hub.people.comparison import group_of
from nefia.hub.people.events import events_of
from nefia.state.commands import (
    AddGrant,
    ChangeOfAccess,
    ChangePerson,
    ChangeTogether,
    ChangeWithHistory,
    GiveDevice,
    Step,
)
from nefia.state.limits import MAX_EVENTS
from nefia.state.records import AnswerOutcome, Denial, Grant, Outcome, Refusal, unless_refused
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People
from nefia.state.tunnels.together import rehearse


@frozen
class Plan:
    """What some steps would do."""

    steps: Sequence[Step]
    after: Tunnels
    """The records that the steps are about, as they leave them."""
    events: Sequence[Happening]
    """One for each step that changes something."""
    regroupings: Regroupings
    openings: Sequence[Happening]
    """The events that name all who gain a guarded address."""

    @classmethod
    async def of(cls, hubs: Hubs, steps: Sequence[Step]) -> Plan:
        """Raises the error with which the state would refuse a step."""
        steps = [*map(_dropping_own_groups, steps)]
        for step in steps:
            step.check()
        before = hubs.node.machine.tunnels
        after = unless_denied(rehearse(before, steps, hubs.now()))
        events = [*events_of(steps, before, after, hubs.node.wall_offset_ms())]
        regroupings, openings = await findings_of(hubs, [*_moves(hubs, steps, after)])
        return cls(steps, after, events, regroupings, openings)

    def regroupings_in(self, service: str) -> Regroupings:
        return tuple([each for each in self.regroupings if each.service == service])


def _dropping_own_groups(step: Step) -> Step:
    if isinstance(step, ChangePerson) and step.group:
        return replace(step, drops_own_groups=True)
    return step


def _moves(hubs: Hubs, steps: Sequence[Step], after: Tunnels) -> Iterator[Move]:
    before = hubs.node.machine.tunnels
    assignments = [each for each in steps if isinstance(each, GiveDevice)]
    grants = [each.grant for each in steps if isinstance(each, AddGrant)]
    invitations = [each for each in grants if not each.replaces]
    # The invited device stands for a person who has no other.
    only_invited = {it.holder for it in invitations if not People(before).devices(it.holder)}
    changed = [each.identity for each in steps if isinstance(each, ChangePerson)]
    change = GroupChange(
        hubs,
        people=[who for who in changed if who not in only_invited],
        devices=[(it.service, it.public_key) for it in assignments],
        new_keys={
            (it.service, it.public_key): (it.service, it.placeholder_key)
            for it in assignments
            if it.placeholder_key
        },
    )
    yield from change.moves(after)
    for each in invitations:
        person = after.person(each.holder)
        label = f"the invited {each.name}"
        if person.name not in ("", each.name):
            label += f" of {person.name}"
        yield Move(each.service, label, None, group_of(each, after), each.holder)


@frozen
class Attempt:
    """One attempt at a request. With the same `request_id`, a later attempt is a *repeat*."""

    hubs: Hubs
    request_id: str = ""
    asked: str = ""
    """A digest of the request, so that its id cannot be used for another."""

    @classmethod
    def of(cls, hubs: Hubs, request: Request[Any]) -> Attempt:
        """Return the attempt for a request on the admin socket."""
        # A command learns of a loss from a refusal, so its repeat begins without `accept`.
        unasked = {"seq", "accept", *request.options.__struct_fields__}
        asked = {name: it for name, it in request.params().items() if name not in unasked}
        encoded = msgspec.json.encode((request.action, asked))
        return cls(hubs, request.request_id, sha256(encoded).hexdigest())

    @classmethod
    def of_form(cls, hubs: Hubs, request: Request[Any], grant: Grant) -> Attempt:
        """Return the attempt for a request of a visitor of the portal.

        The portal derives the id from the form's fields. The parameters may differ in a repeat,
        since a last day becomes a duration.
        """
        request_id = request.request_id and f"portal {grant.id} {request.request_id}"
        return cls(hubs, request_id, request.action)

    @property
    def is_repeat(self) -> bool:
        return self.hubs.node.machine.remembers(self.request_id)

    def first_answer[T](self, kind: type[T]) -> T | None:
        """Return the answer that an earlier attempt has committed, if there is one."""
        outcome = self.hubs.node.machine.first_outcome(self.request_id, ChangeTogether(self.asked))
        return None if outcome is None else _answer_in(outcome, kind)

    async def commit[T](self, plan: Plan, answer: T) -> T:
        """Make the change, and return `answer`. A repeat changes nothing, and gets the first."""
        happenings = [*plan.events, *plan.openings] if plan.events else []
        events = tuple(map(self.hubs.node.history.command_for, happenings[-MAX_EVENTS:]))
        command = ChangeTogether(self.asked, tuple(plan.steps), events, msgspec.json.encode(answer))
        is_repeat = self.is_repeat
        outcome = await self.hubs.context.commit(command, self.request_id)
        first = _answer_in(outcome, type(answer))
        if not is_repeat:
            for each in happenings:
                self.hubs.log(each)
        return first


async def commit_with_history(
    hubs: Hubs,
    changes: Sequence[ChangeOfAccess],
    history: Sequence[Happening],
    request_id: str = "",
) -> Outcome:
    """Commit changes that are no steps of a `Plan`, and return the outcome of the last one.

    A refusal is raised. A repeat records nothing.
    """
    if hubs.node.machine.remembers(request_id):
        history = ()
    events = tuple(map(hubs.node.history.command_for, history[-MAX_EVENTS:]))
    outcome = await hubs.context.commit(ChangeWithHistory(tuple(changes), events), request_id)
    unless_denied(outcome)
    for each in history:
        hubs.log(each)
    return outcome


def unless_denied[T](result: T | Refusal | Denial) -> T:
    if isinstance(result, Denial):
        raise refusal(result.reason)
    return unless_refused(result)


def _answer_in[T](outcome: object, kind: type[T]) -> T:
    answered = unless_denied(outcome)
    assert isinstance(answered, AnswerOutcome)
    return msgspec.json.decode(answered.answer, type=kind)

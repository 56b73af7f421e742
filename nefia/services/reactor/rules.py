"""Matches events against the rules and builds their tasks, without I/O.

An event becomes one task for each action of each matching rule. A task's key consists of the
event's host and id, the rule's name and the action's number. So a repeated event adds nothing while
the task lives, and for 24 h after.

`exec` and `alert` go to the outbox as an `ActionRequest`, which only names the action. Its command
or URL stays in the leader's configuration, so neither an event nor a client that pushes tasks can
choose it. Such an action is a *target*, and its name takes the place of the task's host.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from fnmatch import translate
from hashlib import blake2b
from operator import eq, ge, gt, le, lt, ne
from typing import Any

import msgspec
from attrs import frozen
from msgspec import Raw, Struct

from nefia.api.queue import OUTBOX_QUEUE as OUTBOX_QUEUE
from nefia.base.errors import InvalidArgument, NotFound
from nefia.config.schema.reactor import (
    SEVERITIES,
    ActionConfig,
    Condition,
    EnqueueConfig,
    MatchConfig,
    RuleConfig,
    Template,
    Values,
)
from nefia.services.reactor.events import HostEvent
from nefia.state.commands import NewTask

KEY_DIGEST_BYTES = 16
OWN_EVENT_PRIORITY = 1
"""In the outbox, the cluster's own events overtake a backlog of the beacons' events."""

Test = Callable[[Any], bool]

_COMPARE: dict[str, Callable[[Any, Any], bool]] = {
    "==": eq,
    "!=": ne,
    ">=": ge,
    ">": gt,
    "<=": le,
    "<": lt,
}
_MISSING = sentinel("_MISSING")
_encode = msgspec.json.Encoder().encode


class ActionRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """The payload of a task in the outbox. Its fields are stored in the replicated state."""

    rule: str
    action: int
    """The action's position in the rule, from 0."""
    do: str
    """The kind of the action, so that people can read the queue."""
    event: Raw
    """The event as it was sent."""


decode_request = msgspec.json.Decoder(ActionRequest).decode


@frozen
class _Rule:
    """A rule with compiled conditions."""

    config: RuleConfig
    is_type: Test
    is_host: Test
    severities: frozenset[str]
    conditions: tuple[tuple[tuple[str, ...], Test], ...]

    @staticmethod
    def of(config: RuleConfig) -> _Rule:
        match = config.match
        conditions = [(("data", *name.split(".")), _test(test)) for name, test in match.data]
        return _Rule(
            config, _glob(match.type), _glob(match.host), _severities(match), tuple(conditions)
        )

    def passes(self, event: HostEvent) -> bool:
        return (
            event.severity in self.severities
            and self.is_type(event.type)
            and self.is_host(event.host)
            and all(test(value_at(event, place)) for place, test in self.conditions)
        )


class Rules:
    """The rules of one configuration. All rules that match an event apply."""

    def __init__(self, configs: Iterable[RuleConfig]) -> None:
        self._rules = {config.name: _Rule.of(config) for config in configs}

    def __len__(self) -> int:
        return len(self._rules)

    @property
    def targets(self) -> list[str]:
        """The names of all targets for which these rules can add tasks to the outbox."""
        return [
            _target(name, number)
            for name, rule in self._rules.items()
            for number, action in enumerate(rule.config.do)
            if not isinstance(action, EnqueueConfig)
        ]

    def tasks(self, event: HostEvent, text: bytes) -> tuple[NewTask, ...]:
        """Return the tasks for an event whose JSON is `text`; none if no rule matches."""
        passed = [rule.config for rule in self._rules.values() if rule.passes(event)]
        if not passed:
            return ()
        # The prefixes differ, or a beacon could suppress a cluster event by using its id first.
        origin = "cluster" if event.is_own else "event"
        about = f"{origin}:{_digest(event)}"
        return tuple(
            [
                _task(event, text, rule.name, number, action, f"{about}:{rule.name}:{number}")
                for rule in passed
                for number, action in enumerate(rule.do)
            ]
        )

    def action(self, request: ActionRequest) -> ActionConfig:
        """Look up the requested action in the current rules. Raises NotFound."""
        rule = self._rules.get(request.rule)
        if rule is not None and request.action < len(rule.config.do):
            action = rule.config.do[request.action]
            if action.action == request.do:
                return action
        raise NotFound(
            f'the rule "{request.rule}" no longer has action {request.action} ({request.do})',
            hint="put it back, or cancel the task",
        )


def _target(rule: str, number: int) -> str:
    return f"{rule}:{number}"


def _digest(event: HostEvent) -> str:
    """Hash the host and the id. Both are printable, so neither contains the separator."""
    return blake2b(f"{event.host}\0{event.id}".encode(), digest_size=KEY_DIGEST_BYTES).hexdigest()


def _task(
    event: HostEvent, text: bytes, rule: str, number: int, action: ActionConfig, key: str
) -> NewTask:
    if not isinstance(action, EnqueueConfig):
        request = ActionRequest(rule, number, action.action, Raw(text))
        return NewTask(
            _encode(request),
            queue=OUTBOX_QUEUE,
            host=_target(rule, number),
            priority=OWN_EVENT_PRIORITY if event.is_own else 0,
            key=key,
            max_attempts=action.max_attempts,
        )
    return NewTask(
        _encode(rendered_values(action.payload, event)) if action.payload else text,
        queue=action.queue,
        host=rendered_text(action.host, event),
        priority=action.priority,
        delay_ms=round(action.delay * 1000),
        key=key,
        max_attempts=action.max_attempts,
    )


# Matching.


def _glob(pattern: str) -> Test:
    matches = re.compile(translate(pattern)).match
    return lambda value: isinstance(value, str) and matches(value) is not None


def _severities(match: MatchConfig) -> frozenset[str]:
    enough = SEVERITIES[SEVERITIES.index(match.min_severity) :]
    return frozenset(enough).intersection(match.severity or enough)


def _test(condition: Condition) -> Test:
    """Compile a condition.

    A missing value never matches. A value of another type than the operand matches only `!=`.
    """
    if condition.number is not None:
        return lambda value: (
            value == condition.operand or (_type(value) is float and value == condition.number)
        )
    if condition.operator == "glob":
        return _glob(str(condition.operand))
    compare = _COMPARE[condition.operator]
    operand = condition.operand
    if condition.operator == "!=":
        return lambda value: (
            value is not _MISSING and not (_type(value) == _type(operand) and value == operand)
        )
    return lambda value: _type(value) == _type(operand) and compare(value, operand)


def _type(value: object) -> type:
    """Return the type for comparisons: all numbers share one, and booleans are not numbers."""
    return float if type(value) is int else type(value)


def value_at(event: HostEvent, place: tuple[str, ...]) -> Any:
    """Return the value at a path in the event, or `_MISSING`."""
    value: Any = getattr(event, place[0])
    for name in place[1:]:
        if not isinstance(value, dict) or name not in value:
            return _MISSING
        value = value[name]
    return value


# Templates.


def rendered_values(values: Values, event: HostEvent) -> dict[str, Any]:
    """Render a payload. A lone `${...}` becomes the value itself, or null if it is missing."""
    return {
        name: _rendered(value, event) if isinstance(value, Template) else value
        for name, value in values
    }


def _rendered(template: Template, event: HostEvent) -> Any:
    match template.parts:
        case (tuple() as place,):
            value = value_at(event, place)
            return None if value is _MISSING else value
    return rendered_text(template, event)


def rendered_text(template: Template, event: HostEvent) -> str:
    """Render a template. A missing value becomes "", and one that is not a string becomes JSON."""
    return "".join(_parts(template, event, missing=lambda place: ""))


def rendered_argument(template: Template, event: HostEvent) -> str:
    """Render a command's argument. Raises InvalidArgument if a value is missing."""

    def refuse(place: tuple[str, ...]) -> str:
        raise InvalidArgument(f"the event has no {'.'.join(place)}, which the command needs")

    text = "".join(_parts(template, event, missing=refuse))
    if "\0" in text:
        raise InvalidArgument("an argument of the command would hold a NUL character")
    return text


def _parts(
    template: Template, event: HostEvent, missing: Callable[[tuple[str, ...]], str]
) -> Iterator[str]:
    for part in template.parts:
        if isinstance(part, str):
            yield part
            continue
        value = value_at(event, part)
        if value is _MISSING:
            yield missing(part)
        else:
            yield value if isinstance(value, str) else str(_encode(value), "utf-8")

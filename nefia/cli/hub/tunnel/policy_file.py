"""Reads and writes an access policy as YAML. Each mistake in a file is reported with its line."""

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from attrs import field, frozen

from nefia.api.hub import access as api
from nefia.api.hub.access_entries import entries_of
from nefia.api.hub.access_policy import Expected, ExpectedOnly, Policy, WrittenRule
from nefia.base.errors import InvalidArgument, NefiaError
from nefia.base.text import InvalidValue, printable
from nefia.config.parsing.reader import Values, read_other
from nefia.config.report import Report
from nefia.config.schema.keys import AnyKind, Items, Kind, Pairs, Scalar, described, shown
from nefia.hub.access import edits
from nefia.state.records import Inclusion

MAX_FILE_BYTES = 1 << 20
_VERBS = ("reaches", "does_not_reach")


def _in_one_line(error: NefiaError) -> str:
    return "; ".join(filter(None, (error.message.removesuffix("."), error.hint)))


def _kind(description: str, check: Callable[[str], str], most: int = api.MAX_GROUP_RULES) -> Kind:
    def convert(raw: Scalar) -> str:
        if isinstance(raw, bool) or not isinstance(raw, str | int):
            raise InvalidValue(f"{shown(raw)} is not text; write it in quotes")
        if "," in str(raw) and most > 1:
            raise InvalidValue(f"{shown(raw)} is one value; write a list in brackets, as [a, b]")
        try:
            return check(str(raw))
        except InvalidArgument as error:
            raise InvalidValue(_in_one_line(error)) from None

    return Kind(description, convert, most=most)


def _group_or_none(text: str) -> str:
    return text if text == api.NO_GROUP else api.checked_group(text)


def _in_api(group: str) -> str:
    return "" if group == api.NO_GROUP else group


def _default(text: str) -> str:
    if text != api.UNRESTRICTED:
        api.check_default(text)
    return text


def _key(kind: AnyKind, *, is_required: bool = False) -> Any:
    return field(metadata=described(kind, None if is_required else "", ""))


_TARGETS = _kind("target", api.checked_target)
_MARK = _kind("text from nefia tunnel access export", str, most=1)
_PORTS = _kind("ports, such as 443/tcp", api.checked_ports)


@frozen
class _RuleKeys:
    group: object = _key(_kind("group", api.checked_group, most=1), is_required=True)
    to: object = _key(_TARGETS, is_required=True)
    except_: object = _key(_kind("address, network or name", api.checked_exception))
    ports: object = _key(_PORTS)
    comment: object = _key(_kind("comment", api.checked_comment, most=1))


@frozen
class _ExpectationKeys:
    group: object = _key(_kind("group", _group_or_none, most=1))
    only: object = _key(_kind("group", _group_or_none))
    reaches: object = _key(_TARGETS)
    does_not_reach: object = _key(_TARGETS)
    ports: object = _key(_PORTS)


@frozen
class _FileKeys:
    based_on: object = _key(_MARK)
    file_id: object = _key(_MARK)
    default: object = _key(
        _kind("value any, none or group:NAME", _default, most=1), is_required=True
    )
    names: object = _key(
        Pairs(_kind("address or network", api.checked_network), api.MAX_NAMED_NETWORKS)
    )
    includes: object = _key(Pairs(_kind("group", api.checked_group), api.MAX_INCLUSIONS))
    rules: object = _key(Items(_RuleKeys, api.MAX_RULES))
    expectations: object = _key(Items(_ExpectationKeys, api.MAX_EXPECTATIONS))


class PolicyFile:
    def __init__(self, path: Path) -> None:
        self._report = Report(path, subject="an access policy")
        self._keys: dict[str, str] = {}
        """For each entry of the policy in words, as an error has it, its key in the file."""

    def read(self) -> api.AccessApply:
        """Return the request that applies the file. Raises InvalidConfiguration and Permission."""
        values = read_other(_FileKeys, self._report, MAX_FILE_BYTES)
        self._require_no_mistake()
        expectations = self._expectations(values)
        policy = Policy(
            default=values["default"],
            names=dict(self._names(values)),
            includes=dict(self._includes(values)),
            rules=self._rules(values),
            expectations=tuple([each for each in expectations if isinstance(each, Expected)]),
            only=tuple([each for each in expectations if isinstance(each, ExpectedOnly)]),
        )
        self._require_no_mistake()
        try:
            edits.stored(policy).check()
        except NefiaError as error:
            self._report.add(self._key_of(error), _in_one_line(error))
        self._require_no_mistake()
        # A time in the future would outdate every later edit.
        saved_at = min(self._report.path.stat().st_mtime, time.time())
        return api.AccessApply(
            policy,
            based_on=values.get("based_on", ""),
            file_id=values.get("file_id", ""),
            saved_at=max(int(saved_at), 0),
        )

    def place_of(self, error: NefiaError) -> str:
        """Return the file and line of the entry that the daemon has refused, or ""."""
        key = self._key_of(error)
        return f"{self._report.path}:{self._report.line_of(key)}" if key else ""

    def is_about_expectation(self, error: NefiaError) -> bool:
        return self._key_of(error).startswith("expectations")

    def _key_of(self, error: NefiaError) -> str:
        return self._keys.get(error.details.get("entry", ""), "")

    def _require_no_mistake(self) -> None:
        if self._report.mistakes:
            raise self._report.error()

    def _names(self, values: Values) -> Iterator[tuple[str, tuple[str, ...]]]:
        for name, networks in values.get("names", ()):
            key = f"names.{printable(name)}"
            try:
                self._keys[str(edits.stored_name(name, _as_tuple(networks)))] = key
            except InvalidArgument as error:
                self._report.add(key, _in_one_line(error))
            yield name, _as_tuple(networks)

    def _includes(self, values: Values) -> Iterator[tuple[str, tuple[str, ...]]]:
        for group, included in values.get("includes", ()):
            key = f"includes.{printable(group)}"
            try:
                api.checked_group(group)
            except InvalidArgument as error:
                self._report.add(key, _in_one_line(error))
            for each in _as_tuple(included):
                self._keys[str(Inclusion(edits.spelled(group), edits.spelled(each)))] = key
            yield group, _as_tuple(included)

    def _rules(self, values: Values) -> tuple[WrittenRule, ...]:
        rules: list[WrittenRule] = []
        for number, item in enumerate(values.get("rules", ())):
            key = f"rules[{number}]"
            excluded = _as_tuple(item.get("except"))
            comment = item.get("comment", "")
            for to, ports in self._pairs(item, "to", key):
                rules.append(WrittenRule(item["group"], to, ports, excluded, comment))
                self._keys[str(edits.stored_rule(rules[-1]))] = key
                self._require_at_most(api.MAX_RULES, rules, "rules", key)
        return tuple(rules)

    def _expectations(self, values: Values) -> list[Expected | ExpectedOnly]:
        found: list[Expected | ExpectedOnly] = []
        for number, item in enumerate(values.get("expectations", ())):
            key = f"expectations[{number}]"
            if mistake := _mistake_in_expectation(item):
                self._report.add(key, mistake)
                continue
            for verb in (each for each in _VERBS if each in item):
                for to, ports in self._pairs(item, verb, key):
                    if "only" in item:
                        groups = tuple(map(_in_api, _as_tuple(item["only"])))
                        found.append(ExpectedOnly(groups, to, ports))
                    else:
                        found.append(Expected(_in_api(item["group"]), to, verb == "reaches", ports))
                    self._keys[str(edits.stored_expectation(found[-1]))] = key
                    self._require_at_most(api.MAX_EXPECTATIONS, found, "expectations", key)
        return found

    def _pairs(self, item: Values, targets: str, key: str) -> Iterator[tuple[str, str]]:
        """Pair each target with each port. A template's empty list must not widen a rule."""
        for name in (targets, "ports", "except", "only"):
            if name in item and not item[name]:
                self._report.add(f"{key}.{name}", "is an empty list; write at least one value")
        return product(_as_tuple(item[targets]), _as_tuple(item.get("ports")) or ("",))

    def _require_at_most(self, most: int, found: Sequence[object], what: str, key: str) -> None:
        if len(found) > most:
            excess = f"has more than {most} {what}, counting each target and port"
            self._report.fail(excess, self._report.line_of(key))


def _mistake_in_expectation(item: Values) -> str:
    if "group" in item and "only" in item:
        return "has both `group:` and `only:`; write two expectations"
    if "group" not in item and "only" not in item:
        return "names no group; write `group:` or `only:`"
    if "only" in item and ("does_not_reach" in item or "reaches" not in item):
        return "has `only:`, which takes `reaches:` and no `does_not_reach:`"
    if not any(verb in item for verb in _VERBS):
        return "expects nothing; write `reaches:` or `does_not_reach:`"
    return ""


def _as_tuple(value: str | tuple[str, ...] | None) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else value or ()


def document(policy: Policy) -> dict[str, object]:
    """Return the values of a file from which `PolicyFile` reads this policy."""
    return _without_empty(
        {
            "default": policy.default,
            "names": {name: _written(networks) for name, networks in policy.names.items()},
            "includes": {group: _written(others) for group, others in policy.includes.items()},
            "rules": [*_rule_items(policy.rules)],
            "expectations": [
                *map(_only_item, policy.only),
                *map(_expectation_item, policy.expectations),
            ],
        }
    )


def _rule_items(rules: Sequence[WrittenRule]) -> Iterator[dict[str, object]]:
    """Each target has an item of its own, unless a comment is about several."""
    alike: dict[tuple[str, str, str], list[WrittenRule]] = {}
    for rule in rules:
        target = "" if rule.comment else rule.to
        alike.setdefault((rule.group, target, rule.comment), []).append(rule)
    for entry in (entry for some in alike.values() for entry in entries_of(some)):
        yield _without_empty(
            {
                "group": entry.group,
                "to": _written(entry.to),
                "except": _written(entry.excluded),
                "ports": _written(entry.ports),
                "comment": entry.comment,
            }
        )


def _expectation_item(expected: Expected) -> dict[str, object]:
    verb = "reaches" if expected.reaches else "does_not_reach"
    group = expected.group or api.NO_GROUP
    return _without_empty(
        {"group": group, verb: api.in_short(expected.to), "ports": expected.ports}
    )


def _only_item(expected: ExpectedOnly) -> dict[str, object]:
    groups = [group or api.NO_GROUP for group in expected.groups]
    return _without_empty(
        {"only": groups, "reaches": api.in_short(expected.to), "ports": expected.ports}
    )


def _written(values: Sequence[str]) -> str | list[str]:
    return api.in_short(values[0]) if len(values) == 1 else [*map(api.in_short, values)]


def _without_empty(values: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in values.items() if value}

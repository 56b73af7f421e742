"""Prints access rules, the effect of a change, and who reaches a target."""

import sys
from collections.abc import Iterator, Sequence

from nefia.api.hub import access as api
from nefia.api.hub.access_answers import MORE_GUARDED, Advice, Effect, Reachers
from nefia.api.hub.access_policy import Policy, WrittenRule
from nefia.api.hub.people import LOST
from nefia.cli.output import line, note, show_table
lazy from nefia.cli.formats import to_yaml
lazy from nefia.cli.hub.tunnel.policy_file import document


def show_rules(rules: api.AccessRules) -> None:
    if rules.default is None:
        line(f"{rules.service} has no access rules, so its peers reach everything.")
    else:
        titles: tuple[str, ...] = ("GROUP", "PEERS", "MAY-REACH", "PORTS")
        if any(rule.comment for rule in rules.policy.rules):
            titles += ("COMMENT",)
        show_table(titles, (row[: len(titles)] for row in _rows(rules, rules.default)))
    _show_definitions(rules.policy)
    note_likely_mistakes(rules)


def _rows(rules: api.AccessRules, default: str) -> Iterator[tuple[object, ...]]:
    for each in rules.groups:
        for cells in [*_cells(each, rules.policy)] or [("nothing", None, None)]:
            yield each.group, each.peers, *cells
    like = api.named_group(default)
    by_default = {api.ANY: (api.ANY, "all"), api.NONE: ("nothing", None)}
    reach, ports = (f"as {like}", None) if like else by_default[default]
    yield api.NO_GROUP, rules.ungrouped_peers, reach, ports, None


def _cells(group: api.GroupAccess, policy: Policy) -> Iterator[tuple[str | None, ...]]:
    """Yield a group's rules as they were written."""
    for included in policy.includes.get(group.group, ()):
        yield f"as {included}", None, None
    for rule in policy.rules:
        if rule.group == group.group:
            but = f" except {','.join(rule.excluded)}" if rule.excluded else ""
            yield rule.to + but, rule.ports or "all", rule.comment or None


def _show_definitions(policy: Policy) -> None:
    if policy.names:
        line("")
        rows = ((name, ", ".join(networks)) for name, networks in policy.names.items())
        show_table(("NAME", "STANDS-FOR"), rows)
    if policy.expectations or policy.only:
        line("")
        show_table(("GROUP", "MUST", "TARGET", "PORTS"), _expectation_rows(policy))


def _expectation_rows(policy: Policy) -> Iterator[tuple[str, ...]]:
    for each in policy.expectations:
        verb = "reach" if each.reaches else "not reach"
        yield each.group or api.NO_GROUP, verb, each.to, each.ports or "any"
    for only in policy.only:
        groups = ",".join(group or api.NO_GROUP for group in only.groups)
        yield f"all but {groups}", "not reach", only.to, only.ports or "any"


def note_warnings(effect: Effect, *, is_preview: bool, is_from_file: bool) -> None:
    """A preview has only the warnings that its change causes.

    Somebody who applies a file gets a missing rule as lines for that file, since the next `apply`
    would delete a rule that a command has added.
    """
    advice = effect.advice or tuple(map(Advice, effect.warnings))
    if is_preview and effect.caused is not None:
        advice = effect.caused
    for each in advice:
        if each.text not in effect.moved:  # `note_openings` has those.
            note(f"warning: {each.text if is_from_file and each.rules else each}")
    missing: list[WrittenRule] = []
    for each in advice:
        missing += [rule for rule in each.rules if rule not in missing]
    if is_from_file and missing:
        note(f"To allow that, add this to the file:\n{lines_for_file(missing)}")
    if {*effect.warnings} - {*map(str, advice)}:
        note("The rules have other warnings already. See nefia tunnel access show.")


def lines_for_file(rules: Sequence[WrittenRule]) -> str:
    """Return these rules as the file of `apply` has them."""
    items = document(Policy(default=api.NONE, rules=tuple(rules)))["rules"]
    return to_yaml({"rules": items}, sys.stderr.encoding)


def note_likely_mistakes(rules: api.AccessRules, before: api.AccessRules | None = None) -> None:
    """Leave out what was so `before` already."""
    known = set(_likely_mistakes(before)) if before else set()
    for each in _likely_mistakes(rules):
        if each not in known:
            note(each)


def _likely_mistakes(rules: api.AccessRules) -> Iterator[str]:
    if rules.default is None:
        return
    like = api.named_group(rules.default)
    includes = rules.policy.includes
    lending = {like, *(group for included in includes.values() for group in included)}
    has_peers = {each.group for each in rules.groups if each.peers}
    has_rules = {each.group for each in rules.groups if each.rules}
    named = {api.named_group(rule.to) for each in rules.groups for rule in each.rules}
    all_groups = named | {each.group for each in rules.groups}
    alike = {it: api.in_other_case(it, has_rules) for it in sorted(has_peers - has_rules)}
    misspelled = {group: meant for group, meant in alike.items() if meant}
    for group, meant in misspelled.items():
        yield api.case_advice(group, meant)
    # A group that lends its rules to other groups, or to the default, needs no peers.
    for group in sorted(all_groups - has_peers - lending - {"", *misspelled.values()}):
        yield f"No peer is in the group {group}. Assign one: nefia tunnel set NAME --group {group}"
    # A group that is a target, such as that of printers, may be meant to open no connection.
    needs_rules = (has_peers - named) | {like}
    for group in sorted(needs_rules - has_rules - {"", LOST, *misspelled}):
        whose = "its peers" if group != like else "its peers and those without a group"
        yield (
            f"The group {group} has no rules, so {whose} reach nothing. "
            f"Add one: nefia tunnel access allow {group} TARGET"
        )


def note_kept_exceptions(asked: api.AccessAllow, rules: api.AccessRules) -> None:
    for rule in rules.policy.rules:
        is_asked = rule.group == asked.group and rule.to in asked.to
        kept = [each for each in rule.excluded if each not in asked.excluded]
        if is_asked and rule.ports in (asked.ports or ("",)) and kept:
            note(
                f"The rule for {rule.to} still leaves out {', '.join(kept)}. "
                "To open that too, add --reset-exceptions."
            )


def note_openings(effect: Effect) -> None:
    """Warn of the guarded addresses that a change opens. Print this first, above all tables."""
    for gain in effect.guarded:
        note(f"warning: {gain.told(api.group_in_words(gain.group or ''))}.")
    if effect.has_more_guarded:
        note(f"warning: {MORE_GUARDED}.")
    for each in effect.moved:
        note(f"warning: {each}")


def show_effect(effect: Effect) -> None:
    for edit in effect.edits:
        line(f"{edit[0].upper()}{edit[1:]}.")
    for members in effect.groups:
        line(f"{members.group or api.NO_GROUP}, with {members}:")
        for each in effect.differences:
            if each.group == members.group:
                line(f"  {each}")
        for gain in effect.guarded:
            if gain.group == members.group:
                line(f"  note: {gain}")
    if any(each.what.excluded for each in effect.differences):
        line('What follows "except" there stays as it is, whether the group reaches it or not.')
    if effect.more_differences:
        line(f"There are {effect.more_differences} more gains and losses.")
    if effect.has_more_guarded:
        line("The gains have more addresses that an exception or an expectation guards.")
    if not effect.differences:
        line("Nobody gains or loses anything.")


def show_reachers(found: Reachers) -> None:
    target = f"{found.target} through {found.service}" if found.warnings else found.target
    line(f"These reach {target}:" if found.groups else f"Nobody reaches {target}.")
    for each in found.groups:
        line(f"{each.members.group or api.NO_GROUP}, with {each.members}")
        for way in each.joined_ways or each.ways:
            only = f"only {way.only.text}, " if way.only else ""
            line(f"  {only}because {way.text}")
    if found.devices:
        line("")
        rows = (
            (
                each.name,
                each.group,
                f"{each.person_name} ({each.person})" if each.person else None,
                each.source,
                ", ".join(map(api.in_short, each.allowed_ips)),
            )
            for each in found.devices
        )
        show_table(("DEVICE", "GROUP", "PERSON", "SOURCE", "SENDS-FROM"), rows)
    if found.groups and found.kept_out:
        line("")
        line(f"These do not: {', '.join(group or api.NO_GROUP for group in found.kept_out)}.")

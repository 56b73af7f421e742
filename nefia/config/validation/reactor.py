"""Checks of the Reactor: its files and its rules."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase

from nefia.base.text import quoted
from nefia.config.parsing.reactor_files import mistakes_of
from nefia.config.schema.reactor import (
    AlertConfig,
    ExecConfig,
    ReactorConfig,
    RuleConfig,
    why_no_header,
)
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, Sentences, duplicates, services_of_kind


def advice(config: Config) -> Sentences:
    """What is allowed, and seldom meant."""
    for number, reactor in services_of_kind(config, ReactorConfig):
        types = [rule.match.type for rule in reactor.rules]
        if number and any(t.startswith("nefia.") or fnmatchcase("nefia.", t) for t in types):
            before = " or ".join(each.name for each in config.services[:number])
            yield (
                f"The Reactor {reactor.name} tells of none of the cluster's events while {before} "
                "does not start. Put it first in services:, unless it needs what is before it."
            )


def check_single_reactor(config: Config) -> Iterator[Finding]:
    """Two would take each other's orders for one's own."""
    for number, _ in services_of_kind(config, ReactorConfig)[1:]:
        key = f"services[{number}].kind"
        yield Finding((key,), "is a second Reactor; one can have all rules, so keep one")


def check_reactor_files(config: Config) -> Iterator[Finding]:
    for number, reactor in services_of_kind(config, ReactorConfig):
        for name, sentence in mistakes_of(reactor):
            yield Finding((f"services[{number}].{name}",), sentence)


def check_rules(config: Config) -> Iterator[Finding]:
    for service, reactor in services_of_kind(config, ReactorConfig):
        alike = duplicates(enumerate(rule.name for rule in reactor.rules))
        for number, rule in enumerate(reactor.rules):
            key = f"services[{service}].rules[{number}]"
            if number in alike:
                sentence = f'"{rule.name}" is also the name of rules[{alike[number]}]'
                yield Finding((f"{key}.name",), sentence)
            yield from _rule(key, rule)


def _rule(key: str, rule: RuleConfig) -> Iterator[Finding]:
    if not rule.do:
        yield Finding((f"{key}.do",), "has no action; write at least one")
    for number, action in enumerate(rule.do):
        if isinstance(action, ExecConfig):
            name = f"{key}.do[{number}].run"
            if not action.run:
                yield Finding((name,), "is empty; write the program and its arguments")
            elif not action.run[0].is_plain or action.run[0].parts == ("",):
                yield Finding(
                    (name,), "begins with no fixed program; which one runs is not for an event"
                )
        elif isinstance(action, AlertConfig):
            yield from _alert(f"{key}.do[{number}]", action)


def _alert(key: str, alert: AlertConfig) -> Iterator[Finding]:
    for name in ("headers", "headers_file", "secret_file"):
        if getattr(alert, name) and not alert.webhook:
            yield Finding((f"{key}.{name}",), "is for a webhook; write `webhook`, or leave it out")
    for name, _ in alert.headers:
        if why := why_no_header(name):
            yield Finding((f"{key}.headers",), f"{quoted(name)} {why}")

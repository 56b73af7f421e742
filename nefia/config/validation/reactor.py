"""Checks of the Reactor: its files and its rules."""

from collections.abc import Iterator
from fnmatch import fnmatchcase

from nefia.base.places import SYSTEM_CONFIG
from nefia.base.text import quoted
from nefia.config.environment import search_path
from nefia.config.parsing.reactor_files import file_errors, how_to_make_secret
from nefia.config.schema.reactor import (
    AlertConfig,
    ExecConfig,
    ReactorConfig,
    RuleConfig,
    why_no_header,
)
from nefia.config.schema.top_level import Config
from nefia.config.scripts import code_of
from nefia.config.validation.findings import Finding, Messages, duplicates, services_of_kind


def command_lines(reactor: ReactorConfig) -> Iterator[tuple[str, list[str]]]:
    """Yield the words of each `exec` that no event changes."""
    for number, rule in enumerate(reactor.rules):
        for action in rule.do:
            if isinstance(action, ExecConfig):
                plain = [str(each.parts[0]) for each in action.run if each.is_plain]
                yield f"rules[{number}].do", plain


def code_files(reactor: ReactorConfig) -> Iterator[str]:
    for key, line in command_lines(reactor):
        yield from code_of(" ".join(line), search_path(reactor, key))


def accounts(config: Config) -> Iterator[tuple[str, tuple[str | None, str | None]]]:
    """Yield the key of each `exec`, with its user and group."""
    for service, reactor in services_of_kind(config, ReactorConfig):
        for number, rule in enumerate(reactor.rules):
            for place, action in enumerate(rule.do):
                if isinstance(action, ExecConfig):
                    key = f"services[{service}].rules[{number}].do[{place}]"
                    yield key, (action.user, action.group)


def advice(config: Config) -> Messages:
    """Yield notes on settings that are valid but rarely intended."""
    for number, reactor in services_of_kind(config, ReactorConfig):
        types = [rule.match.type for rule in reactor.rules]
        if number and any(t.startswith("nefia.") or fnmatchcase("nefia.", t) for t in types):
            before = " or ".join(each.name for each in config.services[:number])
            yield (
                f"The Reactor {reactor.name} cannot report cluster events while {before} fails to "
                "start. Put it first in services:, unless it depends on an earlier service."
            )


def check_single_reactor(config: Config) -> Iterator[Finding]:
    """Refuse a second Reactor, since each would take the other's queued actions for its own."""
    for number, _ in services_of_kind(config, ReactorConfig)[1:]:
        key = f"services[{number}].kind"
        yield Finding(
            (key,), "is a second Reactor; only one is allowed, so move its rules into the first"
        )


def check_reactor_files(config: Config) -> Iterator[Finding]:
    for number, reactor in services_of_kind(config, ReactorConfig):
        if reactor.listen and reactor.token_file is None:
            path = (config.path or SYSTEM_CONFIG).absolute().with_name("reactor-token")
            yield Finding(
                (f"services[{number}].token_file",),
                f"is missing, so any user who can reach {reactor.listen} could set off the rules; "
                f"write token_file: {path.name}, and give the beacons the token that this makes: "
                f"{how_to_make_secret(path)}",
            )
        for name, message in file_errors(reactor):
            yield Finding((f"services[{number}].{name}",), message)


def check_rules(config: Config) -> Iterator[Finding]:
    for service, reactor in services_of_kind(config, ReactorConfig):
        repeats = duplicates(enumerate(rule.name for rule in reactor.rules))
        for number, rule in enumerate(reactor.rules):
            key = f"services[{service}].rules[{number}]"
            if number in repeats:
                message = f'"{rule.name}" is also the name of rules[{repeats[number]}]'
                yield Finding((f"{key}.name",), message)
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
                    (name,), "must begin with a fixed program; an event must not choose what runs"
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


def listeners(config: Config) -> dict[str, str]:
    """Return the address on which each Reactor listens, by its key."""
    reactors = services_of_kind(config, ReactorConfig)
    return {f"services[{number}].listen": each.listen for number, each in reactors}

"""What a node's services have run: the programs and scripts that their command lines name.

As far as it shows: what a program runs by itself, and what a variable stands for, nobody can tell.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypeAlias

from nefia.config.schema.keys import TEXT, Texts, settings_of
from nefia.config.schema.reactor import ExecConfig, ReactorConfig
from nefia.config.schema.services import FLOWS_NEED, WireguardConfig, with_flows
from nefia.config.schema.top_level import Config, ServiceConfig

CommandLine: TypeAlias = Sequence[str]

SHELL = re.compile(r"(ba|da|z|k)?sh")
SCRIPT_FOLLOWS = re.compile(r"-[a-zA-Z]*c")
"""The option with which a shell runs the text behind it."""
INTERPRETERS = {
    SHELL: (("-s",), ("-o", "+o", "-O", "+O")),
    re.compile(r"python[0-9.]*"): (("-c", "-m"), ("-W", "-X")),
    re.compile(r"perl|ruby|node"): (("-e",), ("-I", "-r")),
}
"""The options with which each runs no file that is named, and those that a value follows."""

_PROGRAMS = ("env", "nice", "ionice", "nohup", "setsid", "stdbuf", "sudo")
_WORDS = ("exec", "command", "time")
_WITH_OPERAND = ("timeout", "flock", "chrt", "taskset")
WRAPPERS = dict.fromkeys((*_PROGRAMS, *_WORDS), 0) | dict.fromkeys(_WITH_OPERAND, 1)
"""They go on to another program, behind so many words that are neither it nor an option."""

KEYWORDS = frozenset({"if", "then", "else", "elif", "while", "until", "do", "!", "{"})
"""The next word is the command, even one of the shell's own such as `[[`."""

QUOTED = r"""(?:'[^']*'|"[^"]*")"""
SUBSTITUTION = re.compile(r"\$\((?!<)([^()$]*)|`([^`]*)`")
"""It is run even within quotes."""
SHELL_COMMAND = re.compile(rf"(?:{QUOTED}|[^;&|()`\n])+")
REDIRECTION = re.compile(rf"""{QUOTED}|(?:>>?\s*|\$\(<)(?:{QUOTED}|[^\s<>;&|()'"])+""")
"""A file that is written, or only read. Quoted text is matched so that it can be passed over."""
SHELL_WORD = re.compile(rf"""(?:{QUOTED}|[^\s<>'"])+""")


def lacking(config: Config) -> list[str]:
    """Programs and scripts that the services run and this machine does not have."""
    named = {word for service in config.services for _, word in run_by(service)}
    if with_flows(config.services):
        named.update(FLOWS_NEED)
    return sorted(word for word in named if not (shutil.which(word) or os.path.exists(word)))


def run_by(service: ServiceConfig) -> Iterator[tuple[str, str]]:
    """What `service` runs, as it is written, each with the key below that of the service."""
    for name, line in _command_lines(service):
        yield from ((name, word) for word in _programs(line))


def _command_lines(service: ServiceConfig) -> Iterator[tuple[str, CommandLine]]:
    for name, each in settings_of(type(service)).items():
        if isinstance(each.kind, Texts) and each.kind.of is TEXT:
            yield name, getattr(service, name)
    match service:
        case WireguardConfig():
            yield from (("config", ("sh", "-c", hook)) for hook in _hooks_of(service.config))
        case ReactorConfig():
            for number, rule in enumerate(service.rules):
                for action in rule.do:
                    if isinstance(action, ExecConfig):
                        plain = [str(each.parts[0]) for each in action.run if each.is_plain]
                        yield f"rules[{number}].do", plain


def _hooks_of(tunnel: Path) -> tuple[str, ...]:
    """The lines of shell in a tunnel's file."""
    from nefia.config.tunnel.wg_quick import read_tunnel_file

    try:
        return read_tunnel_file(tunnel).hooks
    except (OSError, ValueError):
        return ()  # the check of the tunnel reports it


def _programs(line: CommandLine) -> Iterator[str]:
    """What is executed by `line`, in the order of its words."""
    if not line:
        return
    program, *arguments = line
    yield program
    name = os.path.basename(program)
    if name in WRAPPERS:
        yield from _programs(_behind(arguments, WRAPPERS[name]))
    for interpreter in INTERPRETERS:
        if interpreter.fullmatch(name):
            yield from _interpreted(interpreter, arguments)
    # Whatever else is there to be run may be run.
    yield from (each for each in arguments if os.path.isabs(each) and shutil.which(each))


def _behind(arguments: CommandLine, operands: int) -> CommandLine:
    """What a wrapper goes on to: it begins with the first word that can be a program."""
    for number, each in enumerate(arguments):
        if each.startswith("-") or "=" in each:
            continue
        if operands:
            operands -= 1
        elif shutil.which(each) or ("/" in each and not os.path.isdir(each)):
            return arguments[number:]
    return ()


def _interpreted(interpreter: re.Pattern[str], arguments: CommandLine) -> Iterator[str]:
    """The script, or what the text has run that stands in its place."""
    no_script, value_follows = INTERPRETERS[interpreter]
    words = iter(arguments)
    for each in words:
        if interpreter is SHELL and SCRIPT_FOLLOWS.fullmatch(each):
            yield from _programs_in(next(words, ""))
            return
        if each in no_script:
            return
        if each in value_follows:
            next(words, "")
        elif not each.startswith(("-", "+")):
            yield each if "/" in each else f"./{each}"
            return


def _programs_in(script: str) -> Iterator[str]:
    """Of a line of shell; names that are not in the PATH are taken for the shell's own."""
    substituted = map("".join, SUBSTITUTION.findall(script))
    lines = "\n".join([script, *substituted])
    lines = REDIRECTION.sub(lambda found: found[0] if found[0][0] in "'\"" else " ", lines)
    for command in SHELL_COMMAND.findall(lines):
        written = SHELL_WORD.findall(command)
        unquoted = [re.sub(QUOTED, lambda found: found[0][1:-1], word) for word in written]
        words = [word for word in unquoted if not word.startswith("$")]
        while words and ("=" in words[0] or words[0] in KEYWORDS):
            del words[0]
        yield from (each for each in _programs(words) if "/" in each or shutil.which(each))

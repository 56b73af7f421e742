"""Finds the programs and scripts without which a service cannot start.

`PostUp = iptables ...` needs iptables, but `PostUp = iptables ... || true` does not. A node that
lacks a needed program is not eligible to lead, so this search names only what is certain to be
needed. The module `programs` has the opposite bias: it finds everything that might run.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable, Iterator
from itertools import dropwhile
from pathlib import PurePath

from nefia.base.secret_files import UnusableFile
from nefia.config.environment import search_path, with_env_file
from nefia.config.kinds import kind_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.hidden_homes import why_hidden
from nefia.config.validation.programs import INTERPRETERS, QUOTED, SHELL, CommandLine

NEEDED_TO_START = ("run", "on_promote", "ready", "check")
"""The keys of the commands without which a service never becomes ready."""

_TOKEN = re.compile(
    rf"""
    (?P<redirection>[0-9]*[<>]&[0-9-]+|(?:[0-9]*|&)(?:>>?|<(?:<<)?)\s*(?:{QUOTED}|[^\s;&|()<>'"])+)
    |(?P<word>(?:\\.|'[^']*'|"(?:\\.|[^"\\])*"|[$<]\([^()]*\)|`[^`]*`|[^\s;&|()<>'"`\\])+)
    |(?P<operator>&&|\|\||[;|])
    |\S""",
    re.VERBOSE,
)
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*\+?=")
_PLAIN_WORD = re.compile(r"[\w./@%+-]+")
_HARMLESS = frozenset(
    re.findall(
        r"\S+",
        """
        : [ bg bind builtin caller command compgen complete compopt dirs disown echo false fc fg
        getopts help history jobs kill let mapfile printf pwd read readarray shift test time times
        true type ulimit umask unalias wait
        """,
    )
)
"""The builtins of bash that do not affect which later commands run."""
_DECISIVE = frozenset(
    re.findall(
        r"\S+",
        """
        ! . { [[ alias break case cd continue coproc declare die enable eval exec exit export for
        function hash if local logout popd pushd readonly return select set shopt source suspend
        trap typeset unset until while
        """,
    )
)
"""After one of these words, later commands may not run, or may be found elsewhere."""
_OF_WG_QUICK = re.compile(
    r"(?:add|del|set|unset|get|save|remove|cmd)_"
    r"(?:if|addr|route|default|mtu_up|dns|config|fwmark|firewall|save|strip)"
    r"|execute_hooks|read_bool|resolvconf_iface_prefix"
)
"""The functions of wg-quick, which a tunnel's hooks have."""


def missing_programs(services: Iterable[ServiceConfig], arriving: Container[str] = ()) -> list[str]:
    """Return a clause for each thing that a start needs, and that this machine lacks. Blocks.

    Those are programs, scripts, working directories and environment files. The paths in `arriving`
    count as present.
    """
    found: list[str] = []
    may_be_mounted = False
    for service in services:
        try:
            found += _missing_for(with_env_file(service), arriving, may_be_mounted)
        except UnusableFile as error:
            # A typing error in a file that somebody is editing must not move the services. It
            # shows as drift, and neither a push nor a reload applies it.
            if not os.access(service.environment_file or "", os.R_OK):
                found.append(str(error))
        may_be_mounted = may_be_mounted or kind_of(service).may_mount
    return list(dict.fromkeys(found))


def _missing_for(
    service: ServiceConfig, arriving: Container[str], may_be_mounted: bool
) -> Iterator[str]:
    """`may_be_mounted` is true if an earlier service may provide the working directory.

    A standby then cannot know what is in that directory, so all of it counts as present.
    """
    directory = service.directory_for("run")

    def is_expected(path: str) -> bool:
        if directory and may_be_mounted and PurePath(path).is_relative_to(directory):
            return True
        return os.path.normpath(path) in arriving

    if directory and not (is_expected(directory) or os.path.isdir(directory)):
        yield f"{directory}, the directory of {service.name}, {_absence_of(directory)}"
        return
    for key, line in _needed_lines(service):
        search = search_path(service, key)
        needs = f"which {key} of {service.name} needs"
        if not (search.find(line[0]) or any(map(is_expected, search.candidates(line[0])))):
            if "/" in line[0] and os.path.isfile(search.located(line[0])):
                why = " without chmod +x"
            else:
                why = next(filter(None, map(why_hidden, search.candidates(line[0]))), "")
            yield f"{line[0]}, {needs}, cannot be run{why}"
        elif script := _script_of(line):
            path = search.located(script)
            if not (is_expected(path) or os.path.exists(path)):
                yield f"{path}, {needs}, {_absence_of(path)}"


def _absence_of(path: str) -> str:
    why = why_hidden(path)
    return f"cannot be seen{why}" if why else "does not exist"


def _needed_lines(service: ServiceConfig) -> Iterator[tuple[str, CommandLine]]:
    for key in NEEDED_TO_START:
        if line := getattr(service, key, ()):
            yield key, line
    for key, script in kind_of(service).start_scripts():
        yield from ((key, line) for line in unconditional_commands(script))


def _script_of(line: CommandLine) -> str | None:
    """Return the file that an interpreter is to run. An option may change what follows it."""
    program, *arguments = line
    for interpreter in INTERPRETERS:
        if interpreter.fullmatch(os.path.basename(program)):
            flags = r"-[eux]+" if interpreter is SHELL else r"-[uBEI]+"
            script = next(dropwhile(re.compile(flags).fullmatch, arguments), "")
            if _PLAIN_WORD.fullmatch(script) and not script.startswith(("-", "+")):
                return script
    return None


def unconditional_commands(script: str) -> Iterator[CommandLine]:
    """Yield the commands that a line of bash always calls, and whose failure it does not expect.

    The search ends at the first construct that it does not understand.
    """
    chains = _chains(script)
    for number, (commands, operators) in enumerate(chains, 1):
        is_needed = "||" not in operators
        for words, operator in zip(commands, [*operators, ""], strict=True):
            if any(word.startswith("PATH=") for word in words):
                return
            line = list(dropwhile(lambda w: w == "cmd" or _ASSIGNMENT.match(w), words))
            name = line[0] if line else ":"
            if name in _DECISIVE:
                return
            is_program = name not in _HARMLESS and not _OF_WG_QUICK.fullmatch(name)
            if is_needed and is_program and _PLAIN_WORD.fullmatch(name):
                yield line
            # In `a && b; c`, b may never run. But the last chain gives the line its exit status, so
            # all of its commands have to succeed.
            if operator == "&&" and number < len(chains):
                is_needed = False


def _chains(script: str) -> list[tuple[list[list[str]], list[str]]]:
    """Split a line of bash at its semicolons, into *chains* of commands and operators.

    `a x && b; c` becomes `[([["a", "x"], ["b"]], ["&&"]), ([["c"]], [])]`. A chain with any other
    syntax is left empty, and ends the list.
    """
    chains: list[tuple[list[list[str]], list[str]]] = [([[]], [])]
    for token in _TOKEN.finditer(script.rstrip("; \t")):
        commands, operators = chains[-1]
        if token[0] == ";":
            chains.append(([[]], []))
        elif token.lastgroup == "operator":
            operators.append(token[0])
            commands.append([])
        elif token.lastgroup == "word" and not token[0].startswith("#"):
            commands[-1].append(re.sub(QUOTED, lambda quoted: quoted[0][1:-1], token[0]))
        elif token.lastgroup != "redirection":
            chains[-1] = ([[]], [])
            break
    return chains

"""Finds the programs and scripts that the services' command lines name.

`timeout 5 sh -c "/opt/check"`, for example, runs `timeout`, `sh` and `/opt/check`. Validation
checks that only root can change these programs, and `config check` names the missing programs.

The search is best effort: it cannot see what a program runs by itself, or what a variable holds.
"""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from typing import TypeAlias

from attrs import evolve, frozen

from nefia.base.search_path import SearchPath
from nefia.config.environment import search_path
from nefia.config.kinds import kind_of
from nefia.config.schema.keys import TEXT, Texts, settings_of
from nefia.config.schema.services import (
    ServiceConfig,
)
from nefia.config.schema.top_level import Config

CommandLine: TypeAlias = Sequence[str]

CODE_KEYS = ("migrate", "before_start", "run", "on_promote", "on_demote")
"""The keys whose scripts are a service's own code, which must be equal on all servers."""

SHELL = re.compile(r"(ba|da|z|k)?sh")
SCRIPT_FOLLOWS = re.compile(r"-[a-zA-Z]*c")
"""The option after which a shell takes a script as text."""
INTERPRETERS = {
    SHELL: (("-s",), ("-o", "+o", "-O", "+O")),
    re.compile(r"python[0-9.]*"): (("-c", "-m"), ("-W", "-X")),
    re.compile(r"perl|ruby|node"): (("-e",), ("-I", "-r")),
}
"""For each interpreter: the options that replace a script file, and those that take a value."""

_PROGRAMS = ("env", "nice", "ionice", "nohup", "setsid", "stdbuf", "sudo")
_WORDS = ("exec", "command", "time")
_WITH_OPERAND = ("timeout", "flock", "chrt", "taskset")
WRAPPERS = dict.fromkeys((*_PROGRAMS, *_WORDS), 0) | dict.fromkeys(_WITH_OPERAND, 1)
"""Commands that run another program, each with the number of operands before that program."""

KEYWORDS = frozenset({"if", "then", "else", "elif", "while", "until", "do", "!", "{"})
"""Shell keywords that are followed by a command, possibly a builtin such as `[[`."""

CHANGES_DIRECTORY = re.compile(r"(^|[\s;&|(])(cd|pushd)\s")
"""Matches a shell's script that has `cd`."""

QUOTED = r"""(?:'[^']*'|"[^"]*")"""
SUBSTITUTION = re.compile(r"\$\((?!<)([^()$]*)|`([^`]*)`")
"""A command substitution, which the shell runs even inside quotes."""
SHELL_COMMAND = re.compile(rf"(?:{QUOTED}|[^;&|()`\n])+")
REDIRECTION = re.compile(rf"""{QUOTED}|(?:>>?\s*|\$\(<)(?:{QUOTED}|[^\s<>;&|()'"])+""")
"""A redirection, whose file is not run. Quoted text also matches, so that it can be skipped."""
SHELL_WORD = re.compile(rf"""(?:{QUOTED}|[^\s<>'"])+""")


class Argument(str):
    """An executable file among a program's arguments. It may be run, or be an output."""


@frozen
class Program:
    """A program or script that one of a service's commands runs."""

    key: str
    """The key of the service that leads to it, such as `run`."""
    word: str
    """Its name or path, as it is written."""
    search: SearchPath
    follows_cd: bool = False
    """The command changes its directory itself, so nobody knows where a relative path leads."""

    def path(self) -> str | None:
        """Return its file, which need not exist, or None for a name that is not in the PATH."""
        return self.search.located(self.word) if "/" in self.word else self.search.find(self.word)


def lacking(config: Config) -> list[str]:
    """Return the programs and scripts that the services need and this machine lacks."""
    missing = set()
    for service in config.services:
        for program in programs_run_by(service):
            path = program.path()
            if path and program.follows_cd and not os.path.isabs(path):
                continue
            if path is None or not os.path.exists(path):
                missing.add(path or program.word)
        missing.update(each for each in kind_of(service).programs if not shutil.which(each))
    return sorted(missing)


def missing_hook_files(config: Config) -> list[str]:
    """Return the files, such as keys, that tunnels' hooks read and this machine does not have."""
    paths = {path for each in config.services for path in kind_of(each).files_read()}
    return sorted(path for path in paths if not os.path.exists(path))


def programs_run_by(service: ServiceConfig) -> Iterator[Program]:
    """Yield each program that `service` runs. Blocks."""
    for key, line in _command_lines(service):
        if line:
            search = search_path(service, key)
            follows_cd = any(map(CHANGES_DIRECTORY.search, line))
            if follows_cd:
                search = evolve(search, directory="")
            yield from (Program(key, it, search, follows_cd) for it in _programs(line, search))


def _command_lines(service: ServiceConfig) -> Iterator[tuple[str, CommandLine]]:
    for name, each in settings_of(type(service)).items():
        if isinstance(each.kind, Texts) and each.kind.of is TEXT:
            yield name, getattr(service, name)
    yield from kind_of(service).command_lines()


def _programs(line: CommandLine, search: SearchPath) -> Iterator[str]:
    """Yield the programs that `line` executes, in order."""
    if not line:
        return
    program, *arguments = line
    yield program
    name = os.path.basename(program)
    if name in WRAPPERS:
        yield from _programs(_wrapped_command(arguments, WRAPPERS[name], search), search)
    for interpreter in INTERPRETERS:
        if interpreter.fullmatch(name):
            yield from _interpreted(name, interpreter, arguments, search)
    # Any other argument that is an executable file may be run too.
    yield from (Argument(each) for each in arguments if os.path.isabs(each) and search.find(each))


def _wrapped_command(arguments: CommandLine, operands: int, search: SearchPath) -> CommandLine:
    """Return the command that a wrapper runs. It starts at the first word that can be a program."""
    for number, each in enumerate(arguments):
        if each.startswith("-") or "=" in each:
            continue
        if operands:
            operands -= 1
        elif search.find(each) or ("/" in each and not os.path.isdir(search.located(each))):
            return arguments[number:]
    return ()


def _interpreted(
    name: str, interpreter: re.Pattern[str], arguments: CommandLine, search: SearchPath
) -> Iterator[str]:
    """Yield an interpreter's script file, or the programs in its inline shell script."""
    no_script, value_follows = INTERPRETERS[interpreter]
    words = iter(arguments)
    for each in words:
        if interpreter is SHELL and SCRIPT_FOLLOWS.fullmatch(each):
            yield from _programs_in(next(words, ""), search)
            return
        if each in no_script:
            return
        if each in value_follows:
            next(words, "")
        elif not each.startswith(("-", "+")):
            script = search.script(name, each)
            yield script if "/" in script else f"./{script}"
            return


def _programs_in(script: str, search: SearchPath) -> Iterator[str]:
    """Yield the programs in a shell script. Names outside the PATH are taken for builtins."""
    substituted = map("".join, SUBSTITUTION.findall(script))
    lines = "\n".join([script, *substituted])
    lines = REDIRECTION.sub(lambda found: found[0] if found[0][0] in "'\"" else " ", lines)
    for command in SHELL_COMMAND.findall(lines):
        written = SHELL_WORD.findall(command)
        unquoted = [re.sub(QUOTED, lambda found: found[0][1:-1], word) for word in written]
        words = [word for word in unquoted if not word.startswith("$")]
        while words and ("=" in words[0] or words[0] in KEYWORDS):
            del words[0]
        yield from (each for each in _programs(words, search) if "/" in each or search.find(each))

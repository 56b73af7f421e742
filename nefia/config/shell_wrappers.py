"""Recognizes a shell that would stay between nefia and a worker, because it does not `exec`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import dropwhile
from pathlib import Path

from nefia.base.search_path import SearchPath
from nefia.base.shells import SHELLS, inline_code, may_loop, split_arguments
from nefia.config.environment import search_path
from nefia.config.queue_worker import worker_commands
from nefia.config.schema.services import CommandConfig, ServiceConfig

MAX_SCRIPT_BYTES = 64 * 1024
"""Only so much of a script is read."""

_COMMENT = re.compile(r"(^|\s)#.*", re.MULTILINE)
_EXEC = re.compile(
    r"""
    (^ | [;&(){] | \|\| | \b(then|else|do)\s) \s*   # A command begins, unlike in `bundle exec`.
    '*exec'* [ \t]+ (?![\s\d]*[<>])                 # `exec 2>&1` only redirects.
    [^|;\n]* ($ | ; | \|\|)                         # In a pipeline, the shell would stay.
    """,
    re.MULTILINE | re.VERBOSE,
)
"""An `exec` that replaces the shell. pip's launchers have the word in quotes."""
_FORKING_FLOCK = re.compile(
    r"""
    \b exec \s+ (\S*/)? flock
    (?! (\s+ (-\S+ | [\d.]+))* \s+ (--no-fork | -[a-zA-Z]*F) )  # Its options, as in `-w 5 -F`.
    \s
    """,
    re.VERBOSE,
)


def workers_behind_shells(services: Sequence[ServiceConfig]) -> Iterator[str]:
    """Yield a note for each worker that is behind `flock`, or a shell without `exec`. Blocks."""
    for each in worker_commands(services):
        argv = _without_env(each.run)
        code = _shell_code(argv, search_path(each, "run"))
        if _FORKING_FLOCK.search(code or " ".join(["exec", *argv])):
            yield (
                f"{each.name} runs its worker through flock, which keeps the stop signal from the "
                "worker. Give flock the option --no-fork."
            )
        elif _lacks_exec(code) and may_loop(code):
            yield _note_on_loop(each)
        elif _lacks_exec(code):
            yield (
                f"{each.name} runs its worker through a shell without exec, so the stop signal "
                "can miss the worker, or hit its job. Put exec before the worker's command, "
                "outside any pipeline. A shell whose trap forwards the signal needs no exec."
            )


def _note_on_loop(worker: CommandConfig) -> str:
    note = (
        f"{worker.name} runs a shell that may have a loop, so nefia takes the shell's child "
        "for a job, and gives it no stop signal. That is right if the loop runs each job "
        "as one command, outside any pipeline, and a trap waits for background jobs before "
        "it exits. If the child is the worker, put exec before its command."
    )
    if worker.stop_signal == "INT":
        note += " A loop in bash goes on after SIGINT, unless it has: trap 'wait; exit' INT"
    return note


def is_shell_without_exec(argv: Sequence[str], scripts: SearchPath | None) -> bool:
    """Return whether `argv` runs shell code that has no `exec`.

    `scripts` says where a script is found. With None, none is read, so no disk is needed.
    """
    return _lacks_exec(_shell_code(_without_env(argv), scripts))


def runs_wrapper_script(command: CommandConfig) -> bool:
    """Return whether a command is a shell script with neither an `exec` nor a loop. Blocks."""
    argv = _without_env(command.run)
    code = "" if inline_code(argv) else _script_code(argv, search_path(command, "run"))
    return _lacks_exec(code) and not may_loop(code)


def _shell_code(argv: Sequence[str], scripts: SearchPath | None) -> str:
    return inline_code(argv) or (_script_code(argv, scripts) if scripts else "")


def _lacks_exec(code: str) -> bool:
    return bool(code) and not _EXEC.search(_COMMENT.sub("", code))


def _without_env(argv: Sequence[str]) -> Sequence[str]:
    """Return the COMMAND of `env NAME=VALUE... COMMAND`, and any other command as it is."""
    if Path(argv[0]).name != "env":
        return argv
    return [*dropwhile(lambda word: "=" in word or word.startswith("-"), argv[1:])] or argv


def _script_code(argv: Sequence[str], scripts: SearchPath) -> str:
    """Return the shell script of `sh SCRIPT` or `SCRIPT`, or "" for any other command."""
    if Path(argv[0]).name not in SHELLS:
        script = _text_of(scripts.find(argv[0]) or "")
        interpreter = script.partition("\n")[0].removeprefix("#!").split()
        is_shell = script.startswith("#!") and any(Path(it).name in SHELLS for it in interpreter)
        return script if is_shell else ""
    _, operands = split_arguments(argv)
    return _text_of(scripts.located(operands[0])) if operands else ""


def _text_of(file: str) -> str:
    path = Path(file)
    try:
        if not (path.is_absolute() and path.is_file()):
            return ""
        with path.open("rb") as script:
            return script.read(MAX_SCRIPT_BYTES).decode(errors="replace")
    except OSError:
        return ""

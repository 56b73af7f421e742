"""Refuses a scheduled job whose `run` is a line of a crontab, split into words.

No shell reads `run`. So in `[dump, "&&", upload]`, `dump` gets two more arguments, `upload` never
runs, and the job counts as a success. Only a push that adds or changes such a `run` is refused,
since the version in force must go on loading.
"""

import json
import shlex
from collections.abc import Sequence
from os.path import basename

from nefia.base.errors import InvalidConfiguration
from nefia.config.schema.top_level import Config

OPERATORS = ("&&", "||")
_OF_SHELL = (*OPERATORS, "|", ";", "&", "<", ">", ">>", "2>", "2>>", "2>&1")
"""The words that the suggested script leaves unquoted."""


def require_no_bare_operator(pushed: Config, running: Config) -> None:
    """Raises InvalidConfiguration."""
    in_force = _scheduled_runs(running)
    for name, run in _scheduled_runs(pushed).items():
        if run != in_force.get(name) and (operator := _bare_operator(run)):
            script = " ".join(word if word in _OF_SHELL else shlex.quote(word) for word in run)
            raise InvalidConfiguration(
                f"the run of {name} has {operator} as a word. No shell reads run, so {run[0]} "
                "would get it as an argument, and the command after it would never start",
                hint=f"write run: [sh, -c, {json.dumps(script, ensure_ascii=False)}]",
            )


def _scheduled_runs(config: Config) -> dict[str, Sequence[str]]:
    return {each.name: getattr(each, "run", ()) for each in config.services if each.cron}


def _bare_operator(run: Sequence[str]) -> str | None:
    """ssh gives the words after it to a shell on its host."""
    for word in run:
        if basename(word) == "ssh":
            return None
        if word in OPERATORS:
            return word
    return None

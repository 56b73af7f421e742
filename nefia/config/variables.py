"""Finds the variables that a service's settings name where nothing expands them.

In a unit, `--token ${TOKEN}` passes the token. In `run` it would pass those very characters, which
anybody can guess. Only the service's own variables count, since `$1` or `$remote_addr` may be meant
for the program.
"""

import os
import re
from collections.abc import Collection, Iterator, Sequence

from nefia.base.env_file import is_inherited
from nefia.config.schema.keys import TEXT, Texts, settings_of
from nefia.config.schema.service_base import ServiceBase

_VARIABLE = re.compile(r"""\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)[^}"'`\\]*\})""", re.ASCII)
_TAKES_SCRIPT = re.compile(r"(a|ba|da|z|k|mk|fi|c|tc)?sh|su|runuser|flock|script|sg")
_SCRIPT_FOLLOWS = re.compile(r"-[a-zA-Z]*c[a-zA-Z]*|--command")
_URL_KEYS = ("check_http", "can_run_http")


def unexpanded(service: ServiceBase, from_file: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield each key that names a variable in vain, with a sentence that has the cure."""
    own = {*dict(service.env), *from_file}
    for key, setting in settings_of(type(service)).items():
        if isinstance(setting.kind, Texts) and setting.kind.of is TEXT:
            argv = getattr(service, key)
            if named := _named_in(_plain_words(argv), own):
                yield key, f"has {named}, which nothing expands; {_cure(service, key, named)}"
    values = {f"env.{name}": value for name, value in service.env}
    values |= {key: getattr(service, key) or "" for key in _URL_KEYS}
    for key, value in values.items():
        if named := _named_in([value], own):
            cure = "write the value in full"
            if key.startswith("env.") and hasattr(service, "env_file"):
                cure += ", or in single quotes in an env_file if it is meant as text"
            yield key, f"has {named}, which nothing expands; {cure}"


def _named_in(words: Sequence[str], own: Collection[str]) -> str:
    """Return the first of the service's variables in these words, such as `${TOKEN}`, or ""."""
    found = (each for word in words for each in _variables_in(word, own))
    return next((f"${{{each[1] or each[2]}}}" for each in found), "")


def _variables_in(word: str, own: Collection[str]) -> Iterator[re.Match[str]]:
    for found in _VARIABLE.finditer(word):
        name = found[1] or found[2]
        if name in own or is_inherited(name):
            yield found


def _plain_words(argv: Sequence[str]) -> list[str]:
    return [word for place, word in enumerate(argv) if not _gets_shell(argv[:place])]


def _gets_shell(before: Sequence[str]) -> bool:
    """Return whether a shell, here or on another machine, reads the word that follows these."""
    programs = [os.path.basename(word) for word in before]
    if "ssh" in programs or programs[-2:] == ["env", "-S"]:
        return True
    for word in reversed(before):
        if _SCRIPT_FOLLOWS.fullmatch(word):
            return any(map(_TAKES_SCRIPT.fullmatch, programs))
        if not word.startswith("-"):
            break
    return False


def _cure(service: ServiceBase, key: str, named: str) -> str:
    """Return the advice. It does not repeat the command, whose other words may be secret."""
    shell = f"/bin/sh, -c, 'exec PROGRAM ... \"{named}\" ...'"
    if key == "run" and getattr(service, "is_queue_worker", False):
        return (
            f"for the task's command, write --, {shell}. For an option of queue work, put all of "
            "run below that shell, and add finishes_jobs: true"
        )
    return f"let a shell expand it, as in {key}: [{shell}]"

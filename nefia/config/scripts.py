"""Finds the scripts that a command line names, and those that its shell scripts name in turn.

Nothing here parses a shell's syntax. A word names a script if it leads to a text file that begins
with `#!`, or if it follows an interpreter, as in `python app.py` or `. lib.sh`. So the search
cannot see what a variable holds, or what a compiled program runs.
"""

import os
import re
from collections import deque
from collections.abc import Iterator
from itertools import islice, pairwise
from pathlib import Path

from attrs import frozen

from nefia.base.scripts import head_of
from nefia.base.search_path import SearchPath
from nefia.config.compared import is_of_distribution

MAX_SCRIPTS = 32
MAX_SCRIPT_BYTES = 256 * 1024
MAX_WORDS = 2000
"""Only this many different words of one script are looked up."""

_WORD = re.compile(r"""[^\s;&|()'"<>`=]+""")
_SHELL = re.compile(r"(ba|da|z|k)?sh|source|\.")
_OTHER_INTERPRETER = re.compile(r"(python|php)[0-9.]*|perl|ruby|node")
_SHELL_SCRIPT = re.compile(rb"#!.*\b(ba|da|z|k)?sh\b")
_CALL = re.compile(r"(?:system|run|call|check_output|[pP]open|exec\w*|spawn\w*)\(([^)]{0,500})")
"""A call with which Python, Perl, Ruby, PHP or Node.js runs a command."""
_PUNCTUATION = re.compile(r"""[\s,'"`\[\]]+""")
_COMMENT = re.compile(r"(^|\s)#.*")
_CONTINUED_LINE = re.compile(r"((?:\\\n|.)+)")
_SSH = r"(?<![\w.])ssh[ \t]+"
_SSH_AS_PROGRAM = re.compile(r"""[\s\[]*['"](\S*/)?ssh['"]""")
"""A call's list of arguments that begins with `ssh`. No shell reads the others on this machine."""
_REMOTE_ARGUMENTS = re.compile(
    rf"""(?P<kept>{_SSH}[\w-]*)
    (?P<remote>(?: (?<=[\s=@])'[^']*' | (?<=[\s=@])"(?:\\.|[^"\\])*" | \\. | >& | [^;&|\n] )*)""",
    re.VERBOSE | re.DOTALL,
)
"""The first word after `ssh` is kept, since `service ssh start` runs on this machine."""
_REMOTE_DOCUMENT = re.compile(
    rf"""(?P<kept>^(?=.*{_SSH}).*<<-?[ \t]*['"\\]?(?P<end>\w+).*\n)
    (?P<remote>(?:.*\n)*?)(?=\t*(?P=end)$)""",
    re.VERBOSE | re.MULTILINE,
)
"""A here-document whose line has `ssh`."""


@frozen
class Script:
    path: str
    content: bytes
    is_shell: bool

    def lines(self) -> Iterator[tuple[str, str]]:
        """Yield the place, as in `at PATH:LINE`, and the text without a comment, of each line."""
        for number, line in enumerate(self.content.decode(errors="replace").split("\n"), 1):
            yield f"at {self.path}:{number}", _COMMENT.sub("", line)

    def text(self) -> str:
        """Return its lines without comments."""
        return "\n".join(line for _, line in self.lines())

    def local_commands(self) -> Iterator[tuple[str, str]]:
        """Yield the place and the text of each line that runs commands on this machine.

        A continued line is joined to the next. In another language than the shell's, only a call's
        arguments count, since any other text may be a message or documentation.
        """
        text = without_remote(self.text()) if self.is_shell else self.text()
        number = 1
        counted = 0
        for found in (_CONTINUED_LINE if self.is_shell else _CALL).finditer(text):
            number += text.count("\n", counted, found.start())
            counted = found.start()
            command = found[1].replace("\\\n", " ")
            if not self.is_shell:
                command = _command_of_call(command)
            yield f"at {self.path}:{number}", command


def _command_of_call(arguments: str) -> str:
    if _SSH_AS_PROGRAM.match(arguments):
        return ""
    return _PUNCTUATION.sub(" ", without_remote(arguments))


def without_remote(text: str) -> str:
    """Return a shell's text without what it gives `ssh` to run. Each line keeps its number."""

    def blanked(found: re.Match[str]) -> str:
        return found["kept"] + "\n" * found["remote"].count("\n")

    return _REMOTE_ARGUMENTS.sub(blanked, _REMOTE_DOCUMENT.sub(blanked, text))


def scripts_of(line: str, search: SearchPath, *, only_local: bool = False) -> list[Script]:
    """Return the operator's scripts that a command line may run. Blocks.

    With `only_local`, leave out those that its scripts run through `ssh`.
    """
    found: dict[str, Script] = {}
    waiting = deque(_named_in(line, search))
    while waiting and len(found) < MAX_SCRIPTS:
        script = waiting.popleft()
        if script.path not in found:
            found[script.path] = script
            if script.is_shell:
                text = without_remote(script.text()) if only_local else script.text()
                text = text.replace("\\\n", " ")
                waiting += _named_in(text, search, os.path.dirname(script.path))
    return list(found.values())


def code_of(line: str, search: SearchPath) -> Iterator[str]:
    """Yield the paths of those of its scripts that should be equal on all servers. Blocks."""
    for script in scripts_of(line, search):
        is_sourced = script.is_shell and not script.content.startswith(b"#!")
        if not is_sourced:  # Such a file often has a machine's own values.
            yield script.path


def _named_in(text: str, search: SearchPath, beside: str = "") -> Iterator[Script]:
    """`beside` is the directory of the script with this text, for `$(dirname "$0")/other`."""
    words = [word for word in _WORD.findall(text) if not word.startswith("-")]
    for before, word in islice(dict.fromkeys(pairwise(["", *words])), MAX_WORDS):
        paths = [search.located(word), search.find(word) or ""]
        if beside and "/" in word and not os.path.exists(paths[0]):
            paths.append(os.path.join(beside, word.partition("/")[2]))
        for path in map(os.path.normpath, paths):
            if script := _script_at(path, interpreter=os.path.basename(before)):
                yield script


def _script_at(path: str, interpreter: str) -> Script | None:
    # The distribution's scripts have many branches that never run.
    if not os.path.isabs(path) or is_of_distribution(path):
        return None
    head = head_of(Path(path), len(b"#!"))
    is_for_shell = bool(_SHELL.fullmatch(interpreter))
    if head != b"#!" and not (is_for_shell or _OTHER_INTERPRETER.fullmatch(interpreter)):
        return None
    content = head_of(Path(path), MAX_SCRIPT_BYTES)
    if not content or b"\0" in content:
        return None
    is_shell = bool(_SHELL_SCRIPT.match(content)) if head == b"#!" else is_for_shell
    return Script(path, content, is_shell)

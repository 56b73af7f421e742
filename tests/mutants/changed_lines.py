"""Finds the lines that have changed since a commit, and the files that must never be mutated."""

import ast
import re
import subprocess
from pathlib import Path

_HUNK = re.compile(r"@@ \S+ \+(?P<first>\d+)(?:,(?P<count>\d+))? @@")
_HARMFUL_NAME = re.compile(
    r"(\w*_)?(kill|killpg|terminate|send_signal|raise_signal|rmtree|remove_tree)(_\w*)?"
)
OF_THE_KERNEL = ("nefia/guard/", "nefia/linux/")
"""These packages choose the processes and cgroups that another of their files kills."""
HARMLESS = ("nefia/guard/state_machine.py", "nefia/cli/worker/task_command.py")
"""The first only returns effects, which its tests simulate. The second can only tell its own runner
to end its own command."""


def changed_lines(root: Path, commit: str) -> dict[str, set[int]]:
    """Return the numbers of the new and changed lines in each of nefia's files that has some."""
    diff = ("git", "diff", "--unified=0", "--find-renames", "--no-prefix", "--no-ext-diff", commit)
    text = subprocess.check_output([*diff, "--", "nefia/*.py"], cwd=root, text=True)
    found: dict[str, set[int]] = {}
    for part in text.split("\ndiff --git "):
        if file := re.search(r"(?m)^\+\+\+ (nefia/\S+)$", part):
            for hunk in filter(None, map(_HUNK.match, part.splitlines())):
                first = int(hunk["first"])
                numbers = range(first, first + int(hunk["count"] or 1))
                found.setdefault(file[1], set()).update(numbers)
    return {file: numbers for file, numbers in found.items() if numbers}


def can_harm_the_machine(file: str, source: str) -> bool:
    """Return whether the file signals processes or deletes trees. A mutant could hit any."""
    if file in HARMLESS:
        return False
    if file.startswith(OF_THE_KERNEL):
        return True
    nodes = [*ast.walk(ast.parse(source))]
    names = {each.id for each in nodes if isinstance(each, ast.Name)}
    names |= {each.attr for each in nodes if isinstance(each, ast.Attribute)}
    return any(map(_HARMFUL_NAME.fullmatch, names))

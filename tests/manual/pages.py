"""Parse the manual's pages: their code blocks, and the nefia commands in them.

The word after a block's fence gives its kind:

* `sh` is one command a line. A `text` block right after it is the output of the last command.
* `console` is commands after `$ `, each with its output.
* `yaml` is nefia.yaml, or a part of it.
* `python`, `conf`, and `sh` with `#!` are files. Their first comment gives the file's name.
* Any other `text` is a diagram.
"""

import re
import shlex
from collections.abc import Iterator
from functools import cache
from itertools import pairwise

import click
from attrs import evolve, frozen

from nefia.cli.root import root
from nefia.config.schema.keys import all_settings
from nefia.config.schema.top_level import Config
from tests import ROOT

STEP_BY_STEP = "docs/start/step-by-step.md"
"""The page that forms a cluster without systemd, and with the commands of earlier releases."""

_FENCED = re.compile(r"(?ms)^(?P<indent> *)```(?P<kind>\S*)\n(?P<text>.*?)^ *```$")
_INLINE = re.compile(r"`(nefia\s[^`]+)`")
_BEFORE_FILE_NAME = {"python": '"""', "sh": "#!.*\n# ", "conf": "# "}
_COMMAND_OF_OURS = re.compile(r"^\$ |^nefia (?!\d)|^\.venv/", re.MULTILINE)
_ENDS = frozenset({"|", "||", "&&", ";"})


@frozen
class Block:
    page: str
    line: int
    kind: str
    text: str
    output: str = ""
    """The output of the last command, if the page shows it."""

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def program(self) -> str:
        """The name of the file that this block is, or "" if it is none."""
        before = _BEFORE_FILE_NAME.get(self.kind)
        found = before and re.match(rf"{before}(\w+[.-][\w.-]+) ", self.text)
        return found[1] if found else ""


def blocks(page: str) -> list[Block]:
    """Return a page's blocks in order. Output is attached to the commands before it."""
    whole = (ROOT / page).read_text(encoding="utf-8")
    found: list[tuple[Block, re.Match[str]]] = []
    for match in _FENCED.finditer(whole):
        line = whole.count("\n", 0, match.start()) + 1
        text = re.sub(f"^{match['indent']}", "", match["text"], flags=re.MULTILINE)
        found.append((Block(page, line, match["kind"], text), match))
    outputs = {
        behind.line: block.line
        for (block, one), (behind, other) in pairwise(found)
        if (block.kind, behind.kind) == ("sh", "text")
        and not whole[one.end() : other.start()].strip()
    }
    texts = {outputs[block.line]: block.text for block, _ in found if block.line in outputs}
    return [
        evolve(block, output=texts.get(block.line, ""))
        for block, _ in found
        if block.line not in outputs
    ]


def section(page: str, heading: str) -> list[Block]:
    """Return the blocks from a page's line `## heading` up to its next such line."""
    lines = (ROOT / page).read_text(encoding="utf-8").splitlines()
    first = lines.index(f"## {heading}") + 1
    later = (number for number, it in enumerate(lines, 1) if number > first and it[:3] == "## ")
    end = next(later, len(lines))
    return [block for block in blocks(page) if first < block.line < end]


def program(page: str, name: str) -> str:
    """Return the text of the file that a page shows under this name."""
    [text] = [block.text for block in blocks(page) if block.program == name]
    return text


def commands(block: Block) -> Iterator[tuple[str, str]]:
    """Yield each command of a block, with its output if the page shows that."""
    if block.program or block.kind not in ("sh", "console"):
        return
    if block.kind == "console":
        for part in re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]:
            command, _, output = part.replace("\\\n", " ").partition("\n")
            yield command, output
        return
    lines = [
        line
        for line in block.text.replace("\\\n", " ").splitlines()
        if line.strip() and not line.startswith("#")
    ]
    for number, command in enumerate(lines, 1):
        yield command, block.output if number == len(lines) else ""


def hides_commands(block: Block) -> bool:
    """Return whether a `text` block, which nothing runs, contains commands."""
    return block.kind == "text" and _COMMAND_OF_OURS.search(block.text) is not None


def prose(page: str) -> str:
    """Return a page without its code blocks."""
    return _FENCED.sub("", (ROOT / page).read_text(encoding="utf-8"))


def code_spans(page: str) -> list[str]:
    return [" ".join(span.split()) for span in re.findall(r"`([^`]+)`", prose(page))]


def config_keys() -> set[str]:
    """Return the last part of each key of nefia.yaml."""
    return {key.rpartition(".")[2] for key, _ in all_settings(Config)}


def unknown_names(page: str) -> set[str]:
    """Return the page's quoted names with an underscore that occur nowhere in the source."""
    names = {span for span in code_spans(page) if re.fullmatch(r"[A-Za-z]+(_[A-Za-z0-9]+)+", span)}
    return {name for name in names - config_keys() if name not in _source()}


@cache
def _source() -> str:
    return "\n".join(path.read_text() for path in (ROOT / "nefia").rglob("*.py"))


def inline_commands(page: str) -> list[str]:
    """Return the nefia commands that a page's sentences quote."""
    return [" ".join(found.split()) for found in _INLINE.findall(prose(page))]


_DOCKER_ARGUMENTS = r'^docker ((exec( -it?)?|compose run --rm) nefia |run .*? nefia\)")'


def misuse(command: str) -> str:
    """Return why nefia would reject the first nefia command in `command`, or "" if it would not.

    Values are ignored, because they may be placeholders.
    """
    # In Docker's own arguments, nefia is the container's name.
    command = re.sub(_DOCKER_ARGUMENTS, "", command)
    words = shlex.split(command.replace("[--", "--"), comments=True)
    if "--" in words:  # One side of it belongs to another program.
        end = words.index("--")
        words = words[:end] if words[0] == "nefia" else words[end:]
    current: click.Command = root
    for word in words[words.index("nefia") + 1 :] if "nefia" in words else ():
        if word in _ENDS:
            break
        if word.startswith("-") and word != "-":
            known = {name for parameter in current.params for name in parameter.opts}
            if word.partition("=")[0].rstrip("]") not in {*known, "--help"}:
                return f"{current.name} has no option {word}"
        elif isinstance(current, click.Group):
            for name in word.split("|"):
                if current.get_command(click.Context(current), name) is None:
                    return f"{current.name} has no command {name}"
            current = current.get_command(click.Context(current), word.partition("|")[0])
    return ""

"""Generate the reference of all commands from the parser: `python -m tools.commands`."""

import inspect
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

import click

from nefia.cli.framework import commands_of
from nefia.cli.help.examples import EXAMPLES
from nefia.cli.help.exit_codes import OF_ANY_COMMAND, OF_COMMAND
from nefia.cli.help.neighbours import neighbours_of
from nefia.cli.root import HEADINGS, SHORTCUTS, root
from tools.command_tree import constraints, global_options, own_options, spelling, usage, walk

PAGE = Path(__file__).resolve().parent.parent / "docs/reference/commands.md"
SHARED_BY = 40
"""An option that so many commands have, with the same meaning, is explained only once."""
INTRODUCTION = """\
# All commands

<!-- Made by `python -m tools.commands`. -->

This page has the same text as `--help` and `man nefia`. [The command line](command-line.md) adds
what scripts need.
"""
TABLE_OF_OPTIONS = ("| option | meaning |", "|---|---|")


def render() -> str:
    """Return the page in Markdown."""
    commands = dict(walk("nefia", root))
    del commands["nefia"]
    rows = Counter(_row(option) for each in commands.values() for option in own_options(each))
    shared = [row for row, count in rows.most_common() if count >= SHARED_BY]
    lines = [INTRODUCTION, *_overview(), *_common_options(shared)]
    lines += ["## Exit codes", "", *_exit_codes(OF_ANY_COMMAND)]
    for name, command in commands.items():
        level = "##" if name.count(" ") == 1 else "###"
        lines += [f"{level} {name}", ""]
        if isinstance(command, click.Group):
            lines += _group(name, command)
        else:
            lines += _command(name, command, shared)
    return "\n".join(lines)


def _overview() -> Iterator[str]:
    """Yield the top-level commands in the order of `nefia --help`."""
    yield "| purpose | commands |"
    yield "|---|---|"
    for heading, words in HEADINGS.items():
        links = [_link(word, _full_name(word)) for word in words]
        yield f"| {heading} | {', '.join(links)} |"
    yield ""


def _full_name(name: str) -> str:
    """Return the heading of a command, also for its shortcut."""
    return f"nefia {SHORTCUTS[name]} {name}" if name in SHORTCUTS else f"nefia {name}"


def _common_options(shared: list[str]) -> Iterator[str]:
    yield from ("## Common options", "")
    yield from ("These may come before or after any command:", "")
    yield from (*TABLE_OF_OPTIONS, *map(_row, global_options()), "")
    yield from ("A command takes these if its section names them:", "")
    yield from (*TABLE_OF_OPTIONS, *shared, "")


def _group(name: str, group: click.Group) -> Iterator[str]:
    yield from (_help(group), "")
    yield "| command | purpose |"
    yield "|---|---|"
    for word, command in commands_of(group).items():
        if not command.hidden:
            purpose = _escaped(command.get_short_help_str(limit=sys.maxsize))
            yield f"| {_link(word, f'{name} {word}')} | {purpose} |"
    yield ""


def _command(name: str, command: click.Command, shared: list[str]) -> Iterator[str]:
    yield from (f"`{usage(name, command)}`", "", _help(command), "")
    options = own_options(command)
    if rows := [row for row in map(_row, options) if row not in shared]:
        yield from (*TABLE_OF_OPTIONS, *rows, "")
    if common := [f"`{option.opts[0]}`" for option in options if _row(option) in shared]:
        yield from (f"[Common options](#common-options): {', '.join(common)}.", "")
    yield from _ending(root.usual_name(name.removeprefix("nefia ")))


def _ending(name: str) -> Iterator[str]:
    if neighbours := neighbours_of(name):
        yield from ("| similar command | when to take it |", "|---|---|")
        for other, when in neighbours.items():
            yield f"| {_link(other, _full_name(other))} | {_escaped(when)} |"
        yield ""
    if name in OF_COMMAND:
        yield from _exit_codes(OF_COMMAND[name])
    if name in EXAMPLES:
        yield from ("| example | purpose |", "|---|---|")
        yield from (f"| `{line}` | {_escaped(what)} |" for line, what in EXAMPLES[name].items())
        yield ""


def _exit_codes(meanings: Mapping[int, str]) -> Iterator[str]:
    yield from ("| exit code | meaning |", "|---|---|")
    yield from (f"| {code} | {_escaped(meaning)} |" for code, meaning in meanings.items())
    yield ""


def _row(option: click.Option) -> str:
    meaning = " ".join([_escaped(option.help or ""), *constraints(option)])
    if option.show_default:
        meaning += f" Default: `{option.default}`."
    # A bar would end the cell, and only some renderers allow an escaped one in code.
    spelled = "` or `".join(spelling(option).split("|"))
    return f"| `{spelled}` | {meaning} |"


def _link(text: str, name: str) -> str:
    return f"[`{text}`](#{name.replace(' ', '-')})"


def _help(command: click.Command) -> str:
    return _escaped(inspect.cleandoc(command.help or ""))


def _escaped(text: str) -> str:
    """Return help text in which only the backticks have a meaning to Markdown."""

    def escape(found: re.Match[str]) -> str:
        if found[0].startswith("`"):
            return found[0]
        return "&lt;" if found[0] == "<" else f"\\{found[0]}"

    return re.sub(r"`[^`]*`|[\\*\[\]|<]", escape, text)


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")

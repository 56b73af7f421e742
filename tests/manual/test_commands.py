"""The reference of commands is current and complete."""

from __future__ import annotations

import re
from collections.abc import Iterator

import click

from nefia.cli.root import root
from tests import ROOT
from tools import commands

PAGE = ROOT / "docs/reference/commands.md"


def offered(context: click.Context) -> Iterator[click.Context]:
    """Yield each command and group that `--help` offers, without the generator's own walk."""
    group = context.command
    for name in group.list_commands(context) if isinstance(group, click.Group) else ():
        command = group.get_command(context, name)
        if not command.hidden:
            below = click.Context(command, parent=context, info_name=name)
            yield below
            yield from offered(below)


def test_the_page_is_current():
    assert PAGE.read_text(encoding="utf-8") == commands.render(), "run python -m tools.commands"


def test_every_command_has_a_section_with_all_its_options():
    _, *parts = re.split(r"(?m)^##+ (.*)$", PAGE.read_text(encoding="utf-8"))
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    common = sections.pop("Common options")
    contexts = [*offered(click.Context(root, info_name="nefia"))]
    assert sorted(sections) == sorted(context.command_path for context in contexts)
    for context in contexts:
        for option in context.command.params:
            if isinstance(option, click.Option) and not option.hidden:
                is_global = option.name in ("config", "state_dir")
                section = common if is_global else sections[context.command_path]
                assert re.search(f"`{option.opts[0]}[`, ]", section), (context.command_path, option)


def test_a_required_option_and_a_default_are_marked():
    page = commands.render()
    assert "| `--node ID` | The node's id. Required. |" in page
    assert "The lifetime in days. Default: `3650`. |" in page

"""The reference of commands is current and complete."""

import re
from collections.abc import Iterator

import click

from nefia.cli.root import root
from tests import ROOT
from tools import commands
from tools.command_tree import own_options, spelling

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
    del sections["Exit codes"]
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
    assert "The lifetime in days. From 1 to 36500. Default: `3650`. |" in page


def test_every_option_that_takes_a_number_states_its_range():
    rows = commands.render().splitlines()
    for context in offered(click.Context(root, info_name="nefia")):
        for option in own_options(context.command):
            # A token is copied from a claim, so nobody chooses it.
            if isinstance(option.type, click.types.IntParamType) and option.opts != ["--token"]:
                found = [row for row in rows if row.startswith(f"| `{spelling(option)}` |")]
                assert found, option
                for row in found:
                    assert re.search(r"From -?\d+ to \d+|At least \d+", row), row

"""An option that sets a request's field takes its type and its help from that field."""

import re
from typing import Annotated, Literal

import click
import pytest
from click.testing import CliRunner
from msgspec import Meta

from nefia.api.action import Params
from nefia.api.values import Duration
from nefia.cli.field_options import FieldOption, field_option
from nefia.cli.framework import commands_of
from nefia.cli.root import root


class Order(Params):
    host: str
    dry_run: bool = False
    count: Annotated[int, Meta(ge=1)] | None = None
    order: Literal["fair", "oldest"] = "fair"
    wait: Duration | None = None


def run(*arguments):
    got = {}

    def command(**values):
        got.update(values)

    for name in Order.__struct_fields__:
        command = field_option(Order, name)(command)
    return CliRunner().invoke(click.command()(command), arguments).exit_code, got


def test_an_option_is_parsed_by_its_fields_type():
    code, got = run("--host=a", "--dry-run", "--count=3", "--order=oldest", "--wait=2s")
    assert (code, got.pop("wait").ms) == (0, 2000)
    assert got == {"host": "a", "dry_run": True, "count": 3, "order": "oldest"}


@pytest.mark.parametrize("wrong", ["--count=x", "--order=newest", "--wait=soon"])
def test_a_value_of_another_type_is_a_usage_error(wrong):
    assert run("--host=a", wrong) == (2, {})


def test_a_field_without_a_default_is_required():
    assert run() == (2, {})


def commands_below(group):
    for command in commands_of(group).values():
        yield from commands_below(command) if isinstance(command, click.Group) else [command]


def test_each_derived_help_speaks_of_the_command_line():
    """It names no option that its command lacks, and keeps no markup of the reference."""
    checked = 0
    for command in commands_below(root):
        flags = {flag for each in command.params for flag in each.opts}
        for option in command.params:
            if isinstance(option, FieldOption):
                checked += 1
                assert option.help.endswith("."), option.help
                assert {*re.findall(r"--[a-z-]+", option.help)} <= flags, option.help
                assert not re.search("`|feature level", option.help), option.help
    assert checked > 100

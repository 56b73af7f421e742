"""Writes the end of a command's `--help`."""

import click

from nefia.cli.help.examples import EXAMPLES
from nefia.cli.help.exit_codes import OF_ANY_COMMAND, OF_COMMAND
from nefia.cli.help.neighbours import neighbours_of


def write_ending(formatter: click.HelpFormatter, command: str) -> None:
    """`command` is a name such as `config push`, or empty for nefia itself."""
    if neighbours := neighbours_of(command):
        with formatter.section("Similar commands"):
            formatter.write_dl([(f"nefia {name}", when) for name, when in neighbours.items()])
    if codes := OF_COMMAND.get(command) if command else OF_ANY_COMMAND:
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), meaning) for code, meaning in codes.items()])
    if examples := EXAMPLES.get(command):
        with formatter.section("Examples"):
            indent = " " * formatter.current_indent
            for line, purpose in examples.items():
                # These lines are not wrapped, so that they can be pasted.
                formatter.write(f"{indent}# {purpose}\n{indent}{line}\n")

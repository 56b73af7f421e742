"""Generates the man page from the commands: `python -m tools.manual > packaging/nefia.1`."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

import click

from nefia import __version__
from nefia.cli.help.examples import EXAMPLES
from nefia.cli.help.exit_codes import OF_ANY_COMMAND, OF_COMMAND
from nefia.cli.help.neighbours import neighbours_of
from nefia.cli.root import root
from tools.command_tree import constraints, global_options, own_options, spelling, usage, walk

BEGINNING = """\
.\\" Made by `python -m tools.manual`.
.TH NEFIA 1 "" "nefia {version}" "User Commands"
.SH NAME
nefia \\- {purpose}
.SH SYNOPSIS
.B nefia
.RI [ options ]
.I command
.RI [ options "] [" arguments ]
.SH DESCRIPTION
A few nodes form a Raft cluster and elect a leader. Only the leader runs the services, such as
virtual IPs and WireGuard tunnels, and accepts changes to the replicated state. When it fails,
another node takes over (failover). A lease and fencing prevent split brain.
.PP
Commands work on any node, which forwards them to the leader if needed. Only
.B nefia cluster add\\-peer
and
.B remove\\-peer
must run on the leader. Results go to stdout, and everything else to stderr.
.SH OPTIONS
These options may come before or after any command. \\-h or \\-\\-help describes a command.
"""
ENDING = """\
.SH FILES
.TP
.I /etc/nefia/nefia.yaml
The configuration. Looked up in this order:
.BR \\-\\-config ,
.BR $NEFIA_CONFIG ,
.IR $XDG_CONFIG_HOME/nefia/nefia.yaml ,
this file.
.TP
.I /var/lib/nefia
The state directory of root's daemon, with
.IR admin.sock ,
the log and the snapshots. It is overridden by
.BR \\-\\-state\\-dir ,
.BR $NEFIA_STATE_DIR ,
or
.B state_dir
in the configuration. For other users it is
.IR $XDG_STATE_HOME/nefia .
.TP
.I /usr/share/doc/nefia/README.md
The manual.
.SH ENVIRONMENT
.TP
.BR NEFIA_CONFIG ", " NEFIA_STATE_DIR
See above.
.TP
.B NEFIA_TERM
The term that fences the writes of
.BR "nefia kv" .
.TP
.B NEFIA_SOCKET
A socket to use instead of
.IR admin.sock ,
such as the workers' socket. It is ignored with
.B \\-\\-state\\-dir
or
.BR \\-\\-config .
.TP
.B NO_COLOR
Turns off colours.
.SH EXIT STATUS
"""


def render() -> str:
    """Return the page in troff's man macros."""
    purpose = (root.help or "").partition(".")[0]
    lines = [BEGINNING.format(version=__version__, purpose=purpose).rstrip()]
    for option in global_options():
        lines += _option(option)
    lines.append(".SH COMMANDS")
    for name, command in walk("nefia", root):
        if command is not root:
            lines += _command(name, command)
    lines.append(ENDING.rstrip())
    lines += _definitions(OF_ANY_COMMAND)
    return "\n".join(lines) + "\n"


def _command(name: str, command: click.Command) -> Iterator[str]:
    yield f".SS {_text(usage(name, command))}"
    yield _text(command.help or "")
    for option in own_options(command):
        yield from _option(option)
    name = root.usual_name(name.removeprefix("nefia "))
    neighbours = {f"nefia {other}": when for other, when in neighbours_of(name).items()}
    for title, table in (
        ("Similar commands", neighbours),
        ("Exit codes", OF_COMMAND.get(name)),
        ("Examples", EXAMPLES.get(name)),
    ):
        if table:
            yield from (".PP", f"{title}:", *_definitions(table))


def _definitions(table: Mapping[Any, str]) -> Iterator[str]:
    for term, meaning in table.items():
        # troff would take quotes for the bounds of an argument, or make them typographic.
        literal = _text(str(term)).replace('"', "\\(dq").replace("'", "\\(aq")
        yield from (".TP", f".B {literal}", _text(meaning))


def _option(option: click.Option) -> Iterator[str]:
    yield ".TP"
    yield f".B {_text(spelling(option))}"
    yield _text(option.help or "")
    yield from map(_text, constraints(option))
    if option.show_default:
        yield _text(f"Default: {option.default}.")


def _text(text: str) -> str:
    """Escape hyphens, backslashes and leading dots for troff, and mark paragraphs."""
    escaped = text.replace("\b\n", "").replace("\\", "\\e").replace("-", "\\-")
    lines = [line.strip() for line in escaped.splitlines()]
    whole = re.sub(r"\n{2,}", "\n.PP\n", "\n".join(lines).strip())
    return re.sub(r"^(['.](?!PP$))", r"\\&\1", whole, flags=re.MULTILINE)


if __name__ == "__main__":
    print(render(), end="")

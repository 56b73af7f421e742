"""The changes that the log carries: every way in which the shared state can be altered.

All times are milliseconds of cluster time (`cluster_clock`). Payloads, results and labels are JSON
text in UTF-8 bytes exactly as the caller sent it, since msgpack holds neither 2**70 nor a lone
surrogate. Ids and tokens that need randomness are made by the leader before it proposes, so that
applying a command is a pure function of the state.

A new one is a class here and its handler, in `Machine`. It needs a higher `level`, since older
nodes cannot read it.

These are msgspec's classes and not attrs', because every node makes or decodes one for every
change: a batch decodes in a tenth of the time that hooks in Python take.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias, Union

from nefia.state.commands.cluster import *  # noqa: F403
from nefia.state.commands.command import Command as Command
from nefia.state.commands.command import CommandPart
from nefia.state.commands.command import validate as validate
from nefia.state.commands.sessions import *  # noqa: F403
from nefia.state.commands.tasks import *  # noqa: F403
from nefia.state.commands.tunnels import *  # noqa: F403


def _kinds_below(kind: type[Command]) -> list[type[Command]]:
    return [each for below in kind.__subclasses__() for each in (below, *_kinds_below(below))]


COMMAND_KINDS = tuple(_kinds_below(Command))

if TYPE_CHECKING:
    AnyCommand: TypeAlias = Command
else:
    AnyCommand = Union[COMMAND_KINDS]  # noqa: UP007
    """A decoder has to know all of them."""


class Change(CommandPart, frozen=True):
    """One command. `time_ms`: the leader's cluster time when it was proposed.

    A `request_id` (empty: none) makes a repetition within an hour answer as the first did.
    """

    time_ms: int
    request_id: str
    command: AnyCommand


class Batch(CommandPart, frozen=True):
    """What the bytes of a command entry hold: changes that were proposed together, in order.

    They are committed together, so that what an entry costs is paid once for all of them.
    """

    changes: tuple[Change, ...]

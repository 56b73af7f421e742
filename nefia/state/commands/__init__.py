"""The commands that log entries carry. They are the only way to change the replicated state.

All times are milliseconds of cluster time (`state.cluster.clock`). Payloads and results are JSON
text in UTF-8, exactly as the caller sent it, because msgpack can hold neither 2**70 nor a lone
surrogate. The leader generates random ids before it proposes, so that applying a command is a pure
function of the state.

To add a command, define its class here and its handler in `Machine`. Give it a new `level`, because
older nodes cannot decode it.

Commands are msgspec structs, not attrs classes, because every node builds or decodes one for every
change. A batch decodes in a tenth of the time that hooks in Python would take.
"""

from typing import TYPE_CHECKING, TypeAlias, Union

from nefia.state.commands.approvals import *  # noqa: F403
from nefia.state.commands.calendar import *  # noqa: F403
from nefia.state.commands.cluster import *  # noqa: F403
from nefia.state.commands.command import Command as Command
from nefia.state.commands.command import CommandPart
from nefia.state.commands.command import validate as validate
from nefia.state.commands.connection_log import *  # noqa: F403
from nefia.state.commands.dns import *  # noqa: F403
from nefia.state.commands.grants import *  # noqa: F403
from nefia.state.commands.kv import *  # noqa: F403
from nefia.state.commands.passkeys import *  # noqa: F403
from nefia.state.commands.people import *  # noqa: F403
from nefia.state.commands.schedules import *  # noqa: F403
from nefia.state.commands.secrets import *  # noqa: F403
from nefia.state.commands.sessions import *  # noqa: F403
from nefia.state.commands.tasks import *  # noqa: F403
from nefia.state.commands.together import *  # noqa: F403
from nefia.state.commands.trials import *  # noqa: F403
from nefia.state.commands.tunnels import *  # noqa: F403
from nefia.state.levels import has_grown


def _kinds_below(kind: type[Command]) -> list[type[Command]]:
    return [each for below in kind.__subclasses__() for each in (below, *_kinds_below(below))]


COMMAND_KINDS = tuple(_kinds_below(Command))
GROWN_COMMANDS = frozenset(filter(has_grown, COMMAND_KINDS))
"""The commands that can have fields of a later level than their own (`state.levels`)."""

if TYPE_CHECKING:
    AnyCommand: TypeAlias = Command
else:
    AnyCommand = Union[COMMAND_KINDS]  # noqa: UP007
    """The decoder needs the union of all command classes."""


class Change(CommandPart, frozen=True):
    """One command, as the leader proposed it."""

    time_ms: int
    """The leader's cluster time at the proposal."""
    request_id: str
    """If not empty, a retry with this id within an hour gets the first answer again."""
    command: AnyCommand


class Batch(CommandPart, frozen=True):
    """The payload of a command entry: changes that were proposed together, in order.

    They are committed together, so the cost of an entry is paid once for all of them.
    """

    changes: tuple[Change, ...]

"""The definition of an admin action, and the parameters that many actions share.

Most actions are a method of a class of handlers, under one of the decorators here. The method's
name is the action's name, and its docstring is the action's description in docs/admin-api.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum
from inspect import cleandoc
from typing import Any, TypeAlias

from attrs import field, frozen

from nefia.admin.parameters import (
    BOOLEAN,
    MAX_REQUEST_ID_CHARACTERS,
    TEXT,
    Form,
    Parameter,
    Shape,
    one_of,
    text_up_to,
    whole_number,
)
from nefia.admin.protocol import AdminRequest, JsonObject
from nefia.admin.views import Views
from nefia.state import limits
from nefia.state.commands import Command

DEFAULT_PAGE_RECORDS = 100

Perform: TypeAlias = Callable[[Any, AdminRequest], Awaitable[JsonObject]]
"""A method that returns the result of a request, or raises NefiaError."""
MakeCommand: TypeAlias = Callable[[Any, AdminRequest], Command]
"""A method that returns the command to propose for a request, or raises NefiaError."""
View: TypeAlias = Callable[[Views, AdminRequest, Any], JsonObject]
"""A function that turns the outcome of a command into the result of its request."""


class Access(Enum):
    """What an action does with the replicated state, which decides its common parameters."""

    NODE = "answered by this node"
    READ = "read the replicated state or the leader's services"
    CHANGE = "change the replicated state, the services or the leader (leader only)"
    MEMBERS = "change the members (leader only)"


_REQUEST_ID = Parameter(
    "request_id",
    text_up_to(MAX_REQUEST_ID_CHARACTERS),
    "Makes a retry safe: for an hour, a change with the same id returns the first answer.",
    default="",
)
_FORWARDS = "Let a follower forward the request to the leader."
_FORWARD = Parameter("forward", BOOLEAN, _FORWARDS, default=False)
COMMON: dict[Access, tuple[Parameter, ...]] = {
    Access.NODE: (),
    Access.READ: (
        Parameter(
            "consistency",
            one_of("linearizable", "local"),
            "`local` reads this node's own state, which may be stale. The result then has "
            '`"consistency": "local"`.',
            default="linearizable",
        ),
        _FORWARD,
    ),
    Access.CHANGE: (_REQUEST_ID, _FORWARD),
    Access.MEMBERS: (
        _REQUEST_ID,
        Parameter(
            "forward",
            BOOLEAN,
            f"{_FORWARDS} With TLS the leader refuses (`permission`) a forwarded change that has "
            "`force`, `revoke`, `first_second` or `preflight: false`.",
            default=False,
        ),
    ),
}

REASON = Parameter(
    "reason",
    text_up_to(limits.MAX_REASON_CHARACTERS),
    "A note for the history and the log.",
    default="",
)
CURSOR = Parameter("cursor", TEXT, "The `cursor` of the previous answer, to continue.", default="")


def paging(records: str) -> tuple[Parameter, ...]:
    """Return the parameters of an action that lists `records`, such as "tasks"."""
    limit = Parameter(
        "limit",
        whole_number(1, limits.MAX_PAGE_RECORDS),
        f"The most {records} in a page. A page also ends at 512 KiB.",
        default=DEFAULT_PAGE_RECORDS,
    )
    return limit, CURSOR


def _command_in(_: object, request: AdminRequest) -> Command:
    command: Command = request.params
    return command


@frozen
class Action:
    """One action. It has either `perform`, or `command` and `view`."""

    name: str
    access: Access
    doc: str
    """The description for the reference."""
    result: str
    """The shape of the result, for the reference."""
    parameters: tuple[Parameter, ...] = ()
    made: type[Command] | None = None
    """The command whose fields are the parameters, in order. The parser builds it directly."""
    forms: tuple[Form, ...] = field()
    """The sets of parameters that may be given together. Most actions have one."""
    rule: Callable[[dict[str, Any]], None] | None = None
    """Raises InvalidArgument for a combination of parameters that matches no form."""
    perform: Perform | None = None
    """The handler of an action that needs a task of its own."""
    command: MakeCommand = _command_in
    """Builds the command of an action that proposes exactly one. By default `made` is it."""
    view: View | None = None
    """Set if the action proposes exactly one command, which needs no task."""
    shape: Shape = field(init=False)
    """The parameters together with the common ones."""

    @property
    def may_be_forwarded(self) -> bool:
        return "forward" in self.shape.known

    @forms.default
    def _forms(self) -> tuple[Form, ...]:
        return (Form(self.parameters, self.made) if self.made else Form(self.parameters),)

    @shape.default
    def _shape(self) -> Shape:
        return Shape(self.parameters + COMMON[self.access])


def action(access: Access, *parameters: Parameter, result: str) -> Callable[[Perform], Action]:
    """Define an action by the async method that performs it."""

    def define(method: Perform) -> Action:
        return Action(method.__name__, access, _doc(method), result, parameters, perform=method)

    return define


def command_action(
    *parameters: Parameter, result: str, view: View, **options: Any
) -> Callable[[MakeCommand], Action]:
    """Define an action by the method that builds its command. `options` are fields of `Action`."""

    def define(method: MakeCommand) -> Action:
        described = method.__name__, Access.CHANGE, _doc(method), result, parameters
        return Action(*described, command=method, view=view, **options)

    return define


def actions_of(handlers: type) -> tuple[Action, ...]:
    """Return the actions that a class defines, in order."""
    return tuple(each for each in vars(handlers).values() if isinstance(each, Action))


def _doc(method: Callable[..., object]) -> str:
    assert method.__doc__, f"{method.__name__} needs a description"
    return " ".join(cleandoc(method.__doc__).split())

"""Binds the actions that `nefia.api` declares to the methods that perform them.

A *declaration* is the class of a request, such as `QueueAck`. There are two ways to bind it:

* `@performs` is for an async method that takes the request and returns the result.
* `@proposes` is for a method that only builds one command for the log. Such actions need no Trio
  task, and are proposed in batches. A *view* then turns the command's outcome into the result.

`Declared` and `Binder` exist only so that mypy checks each method against its declaration. In their
types, `Q` is the request, and `R` or `S` is the result.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeAlias

from attrs import frozen
from msgspec import Struct

from nefia.admin.protocol import AdminRequest, JsonObject
from nefia.admin.views import Views
from nefia.api.action import ReadResult, Request
from nefia.base.caller import FROM_PORTAL
from nefia.base.errors import Permission
from nefia.state.commands import Command


class Declared[Q, R](Protocol):
    """A declaration, from which mypy infers the types of both the request and the result."""

    def check(self) -> Q: ...

    def result_of(self, answered: dict[str, object]) -> R: ...


MakeCommand: TypeAlias = Callable[[Any, AdminRequest], Command]


@frozen
class Action:
    """One action. It has either `perform`, or `command` and `view`.

    The first argument of `perform` and `command` is the object whose method was bound. Both raise
    NefiaError.
    """

    declared: type[Request[Any]]
    perform: Callable[[Any, AdminRequest], Awaitable[JsonObject]] | None = None
    """Returns the result of an action that needs a task of its own."""
    command: MakeCommand = NotImplemented
    """Builds the command of an action that proposes exactly one, which needs no task."""
    view: Callable[[Views, AdminRequest, Any], JsonObject] | None = None
    """Turns the outcome of that command into the result."""

    @property
    def name(self) -> str:
        return self.declared.action


class Binder[Q, R](Protocol):
    """A decorator that checks a method's signature against a declaration, and keeps it."""

    def __call__[Owner](
        self, method: Callable[[Owner, Q], Awaitable[R]]
    ) -> Callable[[Owner, Q], Awaitable[R]]: ...


def performs[Q, R](declared: type[Declared[Q, R]]) -> Binder[Q, R]:
    """Bind an action to the async method that takes its request and returns its result.

    Other code can still call the method.
    """

    def bind(method: Any) -> Any:
        async def perform(handlers: object, request: AdminRequest) -> Any:
            if request.params.only_from_portal and not FROM_PORTAL.get():
                raise Permission(f"only the portal's socket serves {request.action}")
            result = await method(handlers, request.params)
            if request.consistency == "local" and isinstance(result, ReadResult):
                result.consistency = "local"
            return result

        method.action = Action(_request_type(declared), perform)
        return method

    return bind


def proposes[Q, S: Struct](
    declared: type[Declared[Q, S]], view: Callable[[Views, AdminRequest, Any], S]
) -> Callable[[Callable[[Any, Q], Command]], Action]:
    """Bind an action to the method that builds its one command. `view` makes the result."""

    def bind(method: Callable[[Any, Q], Command]) -> Action:
        return Action(
            _request_type(declared),
            command=lambda handlers, request: method(handlers, request.params),
            view=view,
        )

    return bind


def _request_type(declared: type) -> type[Request[Any]]:
    assert issubclass(declared, Request), declared
    return declared


def actions_of(handlers: type) -> tuple[Action, ...]:
    """Return the actions that a class binds, in order."""
    # `proposes` replaces a method with its action, and `performs` attaches the action to it.
    members = (getattr(each, "action", each) for each in vars(handlers).values())
    return tuple(each for each in members if isinstance(each, Action))

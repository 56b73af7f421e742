"""Tracks the caller of the current request: a local user, and the member that forwarded it.

The caller is kept in a context variable because its readers (the history, the log and the ordering
of proposals) are several calls away from the code that knows it.
"""

from contextvars import ContextVar

from attrs import define

from nefia.base.text import printable

MAX_USER_CHARACTERS = 64


@define(eq=False)
class Caller:
    """All tasks of one admin connection share one instance."""

    user: str = ""
    """The user, as named by the node that received the request."""
    node_id: str = ""
    """The member that forwarded the request. It is empty for a local request."""
    origin: str | None = None
    """For a visitor of the portal, the member on which their secret was made, or "" if unknown."""
    via: str = ""
    """The program that acts for a local user, such as "MCP"."""


_CALLER: ContextVar[Caller] = ContextVar("caller", default=Caller())  # noqa: B039 - it never changes
FROM_PORTAL = ContextVar("from_portal", default=False)
"""Whether the request came through the portal's socket."""


def set_caller(user: str, node_id: str = "", origin: str | None = None) -> None:
    """Set the caller for the current task and for the tasks that it starts afterwards."""
    _CALLER.set(Caller(printable(user[:MAX_USER_CHARACTERS]), node_id, origin))


def set_via(program: str) -> None:
    """Name the program of the current connection's user, for all of its later requests."""
    caller = _CALLER.get()
    if caller.user:
        caller.via = program


def caller_key() -> Caller | str:
    """Return a key for one admin connection, or for all requests that one member forwards."""
    caller = _CALLER.get()
    return caller.node_id or caller


def caller_user() -> str:
    caller = _CALLER.get()
    return f"{caller.user} via {caller.via}" if caller.via else caller.user


def caller_origin(here: str) -> str:
    """Return the member from which the caller has their authority, or "" if that is unknown."""
    caller = _CALLER.get()
    if caller.origin is not None:
        return caller.origin
    return caller.node_id or here


def describe_caller(here: str) -> str:
    """Return text such as "uid 1000 on node-2", or "" if nefia acts by itself.

    `here` is this node's id.
    """
    caller = _CALLER.get()
    where = caller.node_id or here
    return f"{caller_user()} on {where}" if caller.user else caller.node_id

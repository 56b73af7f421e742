"""The actions on SSH sessions.

A *session* is a replicated record of a host, a user and a working directory, in which `nefia
session exec` runs commands. It holds no connection, so it survives a failover.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct, field

from nefia.api.action import Change, Read, ReadResult
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Name, NextCursor, PageLimit

SessionId: TypeAlias = Annotated[
    Name, Meta(description="The id of the session, or a unique prefix of at least 8 characters.")
]


class Session(Struct):
    """An open session, with the parameters of `session_open`."""

    id: str
    host: str
    root: str
    cwd: str
    user: str
    shell: str
    labels: dict[str, str]
    created_at: str
    last_used_at: str
    """The time at which the session was last opened, touched or updated."""
    expires_at: str
    """The time at which the session ends, unless it is used before."""


class OneSession(ReadResult):
    session: Session


class SessionPage(ReadResult):
    sessions: list[Session]
    cursor: NextCursor


class SessionEvent(Struct, tag_field="event", tag="session"):
    """A session has changed."""

    change: str
    """What has happened to the session: `opened`, `used`, `updated`, `closed` or `expired`."""
    session: Session


class SessionOpen(Change[OneSession]):
    """Open a session."""

    action = "session_open"
    host: Name
    """The host that the session is on."""
    root: str = ""
    """The directory in which the session begins, unless `cwd` names another."""
    cwd: str = ""
    """The working directory."""
    user: str = ""
    """The user to log in as."""
    shell: str = ""
    """The session's shell. By default, the user's login shell."""
    labels: dict[str, str] = field(default_factory=dict)
    """The session's labels, which may have any names and values."""


class SessionTouch(Change[OneSession]):
    """Reset the idle timeout of a session."""

    action = "session_touch"
    id: SessionId


class SessionUpdate(Change[OneSession]):
    """Change a session, and reset its idle timeout."""

    action = "session_update"
    id: SessionId
    cwd: str | None = None
    """The new working directory."""
    labels: dict[str, str] | None = None
    """The new labels, which replace all old ones."""


class SessionClose(Change[OneSession]):
    """Close a session."""

    action = "session_close"
    id: SessionId


class SessionGet(Read[OneSession]):
    """Return one session."""

    action = "session_get"
    id: SessionId


class SessionList(Read[SessionPage]):
    """List sessions in the order of their ids."""

    action = "session_list"
    host: str = ""
    """Only the sessions on this host."""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""

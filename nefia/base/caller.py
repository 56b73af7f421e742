"""On whose behalf a task works: which local user, and which member of the cluster (SPEC 7).

It is a context variable, as those whom it concerns, history, log and the order of proposals, are
several calls away from where it is known.
"""

from __future__ import annotations

from contextvars import ContextVar

from attrs import frozen

from nefia.base.text import printable

MAX_USER_CHARACTERS = 64


@frozen(eq=False)
class Caller:
    """`user`: as its node names it. `node_id`: the member that has passed it on; empty: none."""

    user: str = ""
    node_id: str = ""


_ASKER: ContextVar[Caller] = ContextVar("asker", default=Caller())  # noqa: B039 - it is frozen


def now_asks(user: str, node_id: str = "") -> None:
    """For the present task, and those that it starts from now on."""
    _ASKER.set(Caller(printable(user[:MAX_USER_CHARACTERS]), node_id))


def client_who_asks() -> Caller | str:
    """Stands for one connection to the admin socket, or for all that one member passes on."""
    asker = _ASKER.get()
    return asker.node_id or asker


def user_who_asks() -> str:
    return _ASKER.get().user


def who_asks(here: str) -> str:
    """For people, such as "uid 1000 on node-2"; `here` is this node. Empty: nobody but nefia."""
    asker = _ASKER.get()
    where = asker.node_id or here
    return f"{asker.user} on {where}" if asker.user else asker.node_id

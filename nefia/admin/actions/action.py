"""What a row of the table of actions is (`table`), and the parameters that many rows have."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any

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
from nefia.state import limits
from nefia.state.commands import (
    Command,
)


class Access(Enum):
    """What an action does with the shared state, and so which common parameters it takes."""

    NODE = "about this node or its membership view"
    READ = "reads the shared state, or what the leader runs"
    CHANGE = "changes the shared state, the services or who leads; for the leader only"
    MEMBERS = "changes the members; for the leader only"


_REQUEST_ID = Parameter(
    "request_id",
    text_up_to(MAX_REQUEST_ID_CHARACTERS),
    "Repeating a change under the same id within an hour answers as the first did.",
    default="",
)
_FORWARD = Parameter("forward", BOOLEAN, "A follower passes it on to the leader.", default=False)
COMMON: dict[Access, tuple[Parameter, ...]] = {
    Access.NODE: (),
    Access.READ: (
        Parameter(
            "consistency",
            one_of("linearizable", "local"),
            "`local` reads what this node has applied, and the result says so.",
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
            "A follower passes it on to the leader. With TLS the leader refuses (`permission`) a "
            "forwarded change that has `force`, `revoke`, `first_second` or `preflight: false`.",
            default=False,
        ),
    ),
}


@frozen
class Action:
    """`result` is its shape in words; `rule` checks what no single parameter can.

    `made` is the command of which the parameters are the fields, in this order, if there is one.
    If not all of them go together, `forms` says which do, and a rule, to people, that others don't.
    """

    name: str
    access: Access
    doc: str
    result: str
    parameters: tuple[Parameter, ...] = ()
    made: type[Command] | None = None
    forms: tuple[Form, ...] = field()
    rule: Callable[[dict[str, Any]], None] | None = None
    shape: Shape = field(init=False)

    @property
    def may_be_passed_on(self) -> bool:
        """Whether a client may have a follower forward it, so that a member may ask for it."""
        return "forward" in self.shape.known

    @forms.default
    def _forms(self) -> tuple[Form, ...]:
        return (Form(self.parameters, self.made) if self.made else Form(self.parameters),)

    @shape.default
    def _shape(self) -> Shape:
        return Shape(self.parameters + COMMON[self.access])


DEFAULT_PAGE_RECORDS = 100


def paging(what: str) -> tuple[Parameter, ...]:
    return (
        Parameter(
            "limit",
            whole_number(1, limits.MAX_PAGE_RECORDS),
            f"{what} in a page, which ends early at 512 KiB.",
            default=DEFAULT_PAGE_RECORDS,
        ),
        Parameter("cursor", TEXT, "That of the page before, for the next.", default=""),
    )

"""How an admin action is declared.

An action is one class. Its base says how it is routed and what its result is, its fields are its
parameters, and its docstrings are its text in the reference. The daemon's parser, the clients and
the MCP tools all go by that class.
"""

import pkgutil
from enum import Enum
from functools import cache
from importlib import import_module
from typing import Annotated, Any, ClassVar, Literal, Self, TypeAlias, get_args

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

import nefia.api.hub
from nefia.api.fields import derived_from
from nefia.api.values import MAX_REQUEST_ID_CHARACTERS, to_plain
from nefia.base.errors import InvalidArgument, Undecodable

Consistency: TypeAlias = Literal["linearizable", "local"]


class Access(Enum):
    """What an action does with the replicated state."""

    NODE = "answered by this node"
    READ = "read the replicated state or the leader's services"
    CHANGE = "change the replicated state, the services or the leader (leader only)"
    MEMBERS = "change the members (leader only)"
    PORTAL = "act for a visitor of the portal (leader only)"


class Params(Struct, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The parameters of a request, or of an object within one.

    Defaults are not sent, since an older daemon refuses a parameter that it does not know. A
    parameter whose default is None may be left out, but may not be null.
    """

    def check(self) -> Self:
        """Raise InvalidArgument for what the fields' types cannot rule out. The parser calls it."""
        return self


class ReadOptions(Params):
    consistency: Consistency = "linearizable"
    """`local` reads this node's own state, which may be stale."""
    forward: bool = False
    """Let a follower forward the request to the leader."""


class ChangeOptions(Params):
    request_id: Annotated[str, Meta(min_length=1, max_length=MAX_REQUEST_ID_CHARACTERS)] = ""
    """Makes a retry safe: for an hour, a change with the same id returns the first answer."""
    forward: bool = False
    """Let a follower forward the request to the leader."""


class Request[R](Params):
    """A request whose result is an `R`. An action is a subclass of one of the four below."""

    action: ClassVar[str]
    """The action's name. A second class with the same name is a second form of its parameters."""
    access: ClassVar[Access]
    options: ClassVar[type[Params]] = Params
    """The parameters that all actions with this access take. A client passes them to its call."""
    reads_only: ClassVar[bool] = False
    """It changes nothing, so a lost answer has no unknown outcome."""
    is_slow: ClassVar[bool] = False
    """It waits for a node to catch up, or for services to start or stop."""
    leader_waits_seconds: ClassVar[float] = 0.0
    """The leader may wait this long before it answers, so a slow action's timeouts are longer."""
    members_may_ask: ClassVar[bool] = True
    """A member performs it for another member."""
    only_from_portal: ClassVar[bool] = False
    """It opens sealed secrets, which the users of the admin socket may not read."""
    needs_cluster: ClassVar[bool] = False
    """It is refused if `cluster.enabled` is false."""
    borrows_slot: ClassVar[bool] = False
    """A client sends it in one of its idle slots, unless the caller has chosen a request id."""

    # The options as a handler reads them. The parser makes fields of those that the action takes.
    request_id: ClassVar[str] = ""
    forward: ClassVar[bool] = False
    consistency: ClassVar[Consistency] = "linearizable"

    @property
    def overrides_checks(self) -> bool:
        """Whether the request skips a check of the leader or revokes certificates.

        With TLS no member may forward such a request, since the member's key may have been stolen.
        """
        return False

    def params(self) -> dict[str, object]:
        """Return the parameters as they are sent. Raises InvalidArgument."""
        try:
            return dict(msgspec.to_builtins(self, builtin_types=[bytes], enc_hook=to_plain))
        except (TypeError, RecursionError) as error:
            raise InvalidArgument(
                f"the parameters of {self.action} are not JSON: {error}"
            ) from None

    @classmethod
    @cache
    def result_type(cls) -> type[R]:
        bases = (base for each in cls.__mro__ for base in vars(each).get("__orig_bases__", ()))
        result: type[R] = next(given for base in bases for given in get_args(base))
        return result

    @classmethod
    def result_of(cls, answered: dict[str, object]) -> R:
        """Decode a result. Keys of a newer daemon are ignored. Raises Undecodable."""
        try:
            return msgspec.convert(answered, cls.result_type())
        except msgspec.ValidationError as error:
            raise Undecodable(
                f"nefia {nefia.__version__} cannot read the answer to {cls.action}: {error}",
                changed=False if cls.reads_only else "unknown",
                hint="use the version of nefia that the daemon runs",
            ) from None


class Local[R](Request[R]):
    """An action that this node answers, whether it leads or not."""

    access = Access.NODE
    members_may_ask = False


class ReadResult(Struct, kw_only=True):
    """The base of the results of a `Read`."""

    consistency: Literal["local"] | UnsetType = UNSET
    """Present if this node has read its own state, which may be stale."""


class Read[R](Request[R]):
    access = Access.READ
    options = ReadOptions
    reads_only = True


class Change[R](Request[R]):
    access = Access.CHANGE
    options = ChangeOptions


class MemberChange[R](Change[R]):
    access = Access.MEMBERS
    is_slow = True
    needs_cluster = True


class Done(Struct):
    """An empty result."""


@cache
def declarations() -> dict[str, type[Request[Any]]]:
    """Return all actions by name, each in its first form. This imports all of their modules."""
    for package in (nefia.api, nefia.api.hub):
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            if not module.ispkg:
                import_module(module.name)
    found: dict[str, type[Request[Any]]] = {}
    for each in derived_from(Request):
        if "action" in vars(each):
            found.setdefault(each.action, each)
    return found

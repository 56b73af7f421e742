"""The requests between members during `nefia config push`, and their answers.

A *bundle* is the packed files of one version, and a *statement* is the operator's signature of it.
Each request's docstring says what the receiver does. The package's docstring has their order.
"""

from typing import Any, TypeAlias

from attrs import frozen

from nefia.base.errors import NotMember, OutcomeUnknown, PeerUnreachable, Permission
from nefia.config.files.contents import PIECE_BYTES
from nefia.config.push.store import Kept
from nefia.net.call import Call, UnknownCall
from nefia.node.node import Node
from nefia.state.records import Statement

CHUNK_BYTES = PIECE_BYTES
MAX_REQUEST_BYTES = 4096
MAX_ANSWER_BYTES = CHUNK_BYTES + 4096
UNREACHABLE = (PeerUnreachable, OutcomeUnknown)
"""The errors of a member that has not answered."""
UNDONE = "was changed here, and that is undone: "
"""Precedes a file or a service among the `lines` of a `Check`: see `config.push.local_changes`."""
LEFT = "is no longer copied, and stays here: "
"""Precedes a path among those `lines`, which a service no longer has in its `files:`."""


@frozen
class Check:
    """Validate the sender's bundle, and answer with the `lines` of what it would change."""

    statement: Statement


@frozen
class Compare:
    """Answer with the files that the bundle's services run, and that it does not copy.

    Each of the `lines` is a digest, a space and a path, as `sha256sum` prints them.
    """

    statement: Statement


@frozen
class Locate:
    """Answer with where the bundle's virtual IPs would be: `data` has each `Attachment` in JSON."""

    statement: Statement


@frozen
class Store:
    """Make the sender's bundle durable. The `lines` name the services that it would change."""

    statement: Statement


@frozen
class ReviewFallback:
    """Like `Check`, for the stored rollback with which the leader is about to go back."""

    statement: Statement


@frozen
class Fetch:
    """Answer with the `data` of a bundle from `offset` on. A short chunk is the last one."""

    version: int
    digest: bytes
    offset: int


@frozen
class FetchBody:
    """Like `Fetch`, for the body of a large bundle."""

    name: bytes
    offset: int


@frozen
class Await:
    """Answer once this version is in force, or with the reason why it is not."""

    version: int


@frozen
class Confirm:
    """Answer only if this version is in force and verifies, and no edit has been loaded since."""

    version: int


@frozen
class Answer:
    lines: tuple[str, ...] = ()
    data: bytes = b""
    is_witness: bool = False


@frozen
class ListKept:
    """Answer with the kept versions that other servers may lack."""


@frozen
class KeptVersions:
    versions: tuple[Kept, ...]


LIST_KEPT = Call(61, ListKept, KeptVersions, max_answer_bytes=16 * 1024)

Request: TypeAlias = (
    Check | Compare | Locate | Store | ReviewFallback | Fetch | FetchBody | Await | Confirm
)
CALLS: dict[type[Request], Call[Any, Answer]] = {
    kind: Call(
        number,
        kind,
        Answer,
        level=level,
        max_bytes=MAX_REQUEST_BYTES,
        max_answer_bytes=MAX_ANSWER_BYTES,
        changes=kind is Store,
    )
    for number, kind, level in (
        (20, Check, 3),
        (21, Store, 3),
        (22, Fetch, 3),
        (23, Await, 3),
        (60, Confirm, 4),
        (63, ReviewFallback, 12),
        (69, Locate, 11),
        (70, Compare, 12),  # It was 62 up to 0.10.0, whose answers mean something else.
        (71, FetchBody, 12),
    )
}


async def ask(node: Node, peer: str, request: Request, seconds: float) -> Answer:
    """Send a request to another member. Raises its error, and like `Calls.ask`."""
    try:
        return await node.calls.ask(peer, CALLS[type(request)], request, seconds)
    except NotMember:
        # A node that has just joined has yet to get the log. It catches up like one that is down.
        raise PeerUnreachable("it does not know this node as a member yet") from None
    except UnknownCall:
        raise Permission(
            f"{peer} does not accept configuration pushes", hint="it must be a daemon with TLS"
        ) from None

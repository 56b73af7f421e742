"""The requests between members during `nefia config push`, and their answers.

A *bundle* is the packed files of one version, and a *statement* is the operator's signature of it.
Each request's docstring says what the receiver does. The package's docstring has their order.
"""

from typing import Any, TypeAlias

from attrs import field, frozen

from nefia.base.errors import NotMember, OutcomeUnknown, PeerUnreachable, Permission
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.config.files.contents import PIECE_BYTES
from nefia.config.push.store import Kept
from nefia.net.call import Call, UnknownCall
from nefia.node.node import Node
from nefia.node.placement.member_health import Attachment
from nefia.state.records import Statement

CHUNK_BYTES = PIECE_BYTES
MAX_REQUEST_BYTES = 4096
MAX_STRETCHES = 300
"""So many fit into one request."""
MAX_ANSWER_BYTES = CHUNK_BYTES + 4096
UNREACHABLE = (PeerUnreachable, OutcomeUnknown)
"""The errors of a member that has not answered."""
UNDONE = "was changed here, and that is undone: "
LEFT = "is no longer copied, and stays here: "
"""How a preview's lines about `Findings.undone` and `Findings.left` begin."""


@frozen
class Review:
    """Validate a bundle, and answer with this member's `Findings`. It changes nothing."""

    statement: Statement
    is_fallback: bool = False
    """It is the stored rollback with which the leader is about to go back. Otherwise it is the
    sender's bundle, and the statement is signed only for a check."""


@frozen
class Findings:
    """What a version would do on one server."""

    changes: tuple[str, ...] = ()
    """The lines of the preview. There are none if the version changes nothing there."""
    undone: tuple[str, ...] = ()
    """The files and services that were changed there, and whose change the version would undo
    (`config.push.local_changes`)."""
    left: tuple[str, ...] = ()
    """The paths that a service no longer has in its `files:`, and that stay there."""
    uncopied: dict[str, str] = field(factory=dict)
    """The digests of the files that the services run, and that the version does not copy."""
    attachments: tuple[Attachment, ...] = ()
    """Where the version's virtual IPs would be."""
    is_witness: bool = False
    redirects: dict[str, str] = field(factory=dict)
    """On the leader, the running services that only redirect the version's `check_http`, each with
    the target (`services.checks.network.HttpAnswer`)."""

    def preview(self) -> list[str]:
        """Return all lines that the operator is shown."""
        undone = (UNDONE + each for each in self.undone)
        return [*self.changes, *undone, *(LEFT + path for path in self.left)]


@frozen
class Store:
    """Make the sender's bundle durable. The `lines` name the services that it would change."""

    statement: Statement


@frozen
class Fetch:
    """Answer with the `data` of a bundle from `offset` on. A short chunk is the last one."""

    version: int
    digest: bytes
    offset: int


@frozen
class FetchBody:
    """Like `Fetch`, for the body of a large bundle. nefia 0.11.0 knows only this request for it."""

    name: bytes
    offset: int


@frozen
class FetchStretches:
    """Answer with the `data` of these parts of a body. Together they fit into one chunk."""

    name: bytes
    stretches: tuple[tuple[int, int], ...]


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

REVIEW = Call(
    72,
    Review,
    Findings,
    level=LEVEL_OF_0_12,
    max_bytes=MAX_REQUEST_BYTES,
    max_answer_bytes=2 * MAX_ANSWER_BYTES,
)

Request: TypeAlias = Store | Fetch | FetchBody | FetchStretches | Await | Confirm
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
        (21, Store, 3),
        (22, Fetch, 3),
        (23, Await, 3),
        (60, Confirm, 4),
        (71, FetchBody, 12),
        (73, FetchStretches, LEVEL_OF_0_12),
    )
}


async def ask(node: Node, peer: str, request: Request, seconds: float) -> Answer:
    """Send a request to another member. Raises its error, and like `Calls.ask`."""
    return await call(node, peer, CALLS[type(request)], request, seconds)


async def call[Q, A](node: Node, peer: str, kind: Call[Q, A], request: Q, seconds: float) -> A:
    try:
        return await node.calls.ask(peer, kind, request, seconds)
    except NotMember:
        # A node that has just joined has yet to get the log. It catches up like one that is down.
        raise PeerUnreachable("it does not know this node as a member yet") from None
    except UnknownCall:
        raise Permission(
            f"{peer} does not accept configuration pushes", hint="it must be a daemon with TLS"
        ) from None

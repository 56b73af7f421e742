"""The requests between members during a push, and their one kind of answer."""

from __future__ import annotations

from typing import TypeAlias

from attrs import frozen

from nefia.base.errors import NefiaError, Permission
from nefia.base.text import without_controls
from nefia.node.node import Node
from nefia.state.codec import Codec, Malformed
from nefia.state.records import Statement

CHUNK_BYTES = 1024 * 1024
MAX_REQUEST_BYTES = 4096
MAX_ANSWER_BYTES = CHUNK_BYTES + 4096
MAX_ERROR_CHARACTERS = 4000


@frozen
class Check:
    """Validate the sender's bundle, and answer with the `lines` of what it would change."""

    statement: Statement


@frozen
class Store:
    """Make the sender's bundle durable."""

    statement: Statement


@frozen
class Fetch:
    """Answer with the `data` of a bundle from `offset` on. A short chunk is the last one."""

    version: int
    digest: bytes
    offset: int


@frozen
class Await:
    """Answer once this version is in force, or with the reason why it is not."""

    version: int


@frozen
class Answer:
    lines: tuple[str, ...] = ()
    data: bytes = b""
    is_witness: bool = False
    code: str = ""
    """The code of the error with `message` and `hint`, or "" for a success."""
    message: str = ""
    hint: str = ""

    @classmethod
    def of(cls, error: NefiaError) -> Answer:
        message = without_controls(error.message)[:MAX_ERROR_CHARACTERS]
        message = message.encode(errors="replace").decode()
        return cls(code=error.code, message=message, hint=error.hint)


Request: TypeAlias = Check | Store | Fetch | Await
REQUEST_TYPES: dict[int, type[Request]] = {20: Check, 21: Store, 22: Fetch, 23: Await}
REQUESTS: Codec[Request] = Codec(REQUEST_TYPES, MAX_REQUEST_BYTES)
ANSWERS: Codec[Answer] = Codec({20: Answer}, MAX_ANSWER_BYTES)


async def ask(node: Node, peer: str, request: Request, seconds: float) -> Answer:
    """Send a request to another member. Raises its error, and like `Mesh.ask`."""
    try:
        answer = ANSWERS.decode(await node.ask(peer, REQUESTS.encode(request), seconds))
    except Malformed:
        raise Permission(
            f"{peer} takes no part in pushes",
            hint="it must be a daemon with TLS, and know this node as a member",
        ) from None
    if answer.code:
        fields = {"code": answer.code, "message": answer.message, "hint": answer.hint}
        raise NefiaError.from_json(fields | {"changed": False})
    return answer

"""Checks a push together with a member of 0.11.0, which does not know `messages.Review`.

That release makes three requests for one check, and their answers are lines of text. This module
translates between those and `Findings`, in both directions.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeAlias

import msgspec
from attrs import evolve, frozen

from nefia.base.errors import NefiaError
from nefia.net.call import Call
from nefia.node.node import Node
from nefia.node.placement.member_health import Attachment
from nefia.provisioning.push import messages
from nefia.provisioning.push.messages import LEFT, UNDONE, Answer, Findings, Review
from nefia.state.records import Statement


@frozen
class Check:
    """Validate the sender's bundle, and answer with the `lines` of its preview."""

    statement: Statement


@frozen
class Compare:
    """Answer with `Findings.uncopied`. Each of the `lines` is a digest, a space and a path."""

    statement: Statement


@frozen
class Locate:
    """Answer with `Findings.attachments`, as JSON in `data`."""

    statement: Statement


@frozen
class ReviewFallback:
    """Like `Check`, for the stored rollback with which the leader is about to go back."""

    statement: Statement


Request: TypeAlias = Check | Compare | Locate | ReviewFallback
CALLS: dict[type[Request], Call[Any, Answer]] = {
    kind: Call(
        number,
        kind,
        Answer,
        max_bytes=messages.MAX_REQUEST_BYTES,
        max_answer_bytes=messages.MAX_ANSWER_BYTES,
    )
    for number, kind in ((20, Check), (63, ReviewFallback), (69, Locate), (70, Compare))
}


async def review(node: Node, peer: str, request: Review, seconds: float) -> Findings:
    """Return the findings of a member of 0.11.0. Raises like `messages.ask`."""

    async def ask(kind: type[Request]) -> Answer:
        return await messages.call(node, peer, CALLS[kind], kind(request.statement), seconds)

    answer = await ask(ReviewFallback if request.is_fallback else Check)
    found = Findings(
        changes=tuple(line for line in answer.lines if not line.startswith((UNDONE, LEFT))),
        undone=tuple(it.removeprefix(UNDONE) for it in answer.lines if it.startswith(UNDONE)),
        left=tuple(it.removeprefix(LEFT) for it in answer.lines if it.startswith(LEFT)),
        is_witness=answer.is_witness,
    )
    if request.is_fallback or found.is_witness:
        return found
    with suppress(NefiaError):  # A server that answers late is not compared.
        parts = [line.partition(" ") for line in (await ask(Compare)).lines]
        found = evolve(found, uncopied={path: digest for digest, _, path in parts})
    with suppress(NefiaError, ValueError, msgspec.MsgspecError):  # Status shows it afterwards.
        attachments = msgspec.json.decode((await ask(Locate)).data, type=tuple[Attachment, ...])
        found = evolve(found, attachments=attachments)
    return found


class OlderChecks:
    """Answers a member of 0.11.0. `review` performs a `Review` for a member."""

    def __init__(self, review: Callable[[str, Review], Awaitable[Findings]]) -> None:
        self._review = review
        self._last: dict[tuple[str, Review], Findings] = {}
        """The findings of the last `Check`, for the two requests that follow it."""

    async def answer(self, peer: str, request: Request) -> Answer:
        asked = Review(request.statement, is_fallback=isinstance(request, ReviewFallback))
        found = self._last.get((peer, asked)) if isinstance(request, Compare | Locate) else None
        if found is None:
            found = await self._review(peer, asked)
            self._last = {(peer, asked): found}
        if found.is_witness:
            return Answer(is_witness=True)
        if isinstance(request, Compare):
            return Answer(lines=tuple(f"{it} {path}" for path, it in found.uncopied.items()))
        if isinstance(request, Locate):
            return Answer(data=msgspec.json.encode(found.attachments))
        return Answer(lines=tuple(found.preview()))

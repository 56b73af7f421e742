"""Passes the changes of a follower's clients to the leader in batches, and in their order.

The lines travel as the client has sent them, and the results return as the leader has encoded them.
"""

import secrets
from collections.abc import Callable, Hashable, Sequence
from functools import partial

from msgspec import Raw
from msgspec.structs import replace

from nefia.admin.actions.queue import QueueActions
from nefia.admin.actions.requeue import with_delivery
from nefia.admin.actions.table import ACTIONS
from nefia.admin.parser import parse_request
from nefia.admin.protocol import (
    REQUEST_ID_BYTES,
    AdminRequest,
    Answers,
    BadLine,
    NotForwarded,
    Proposer,
    Result,
    encode_answers,
)
from nefia.admin.server import CLAIMS, is_one_command
from nefia.api.kv import KvDelete, KvPut
from nefia.api.parameters import json_bytes
from nefia.api.queue import QueuePush
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.caller import set_caller
from nefia.base.errors import NefiaError, NotLeader, Permission
from nefia.net.call import Reply
from nefia.node.replication.forwarding import (
    MAX_BATCH_ANSWER_BYTES,
    MAX_BATCH_LINES,
    Forwarded,
    Forwarder,
)

LARGE_LINES = MAX_BATCH_LINES * MAX_LINE_BYTES // MAX_BATCH_ANSWER_BYTES
"""A change whose answer can be large counts as this many lines of a batch."""
_SMALL_ANSWERS = (QueuePush.action, KvPut.action, KvDelete.action)
"""The changes whose answer is no larger than their request, but for a few fields."""


def new_request_id(request: AdminRequest) -> dict[str, str]:
    """Return the field that makes a retry safe if the answer to a forwarded change is lost.

    Extending a lease and detaching a task are safe to repeat without an id, and then need no room
    in a full state.
    """
    needs_id = not request.request_id and request.action not in ("queue_extend", "queue_detach")
    return {"request_id": secrets.token_hex(REQUEST_ID_BYTES)} if needs_id else {}


def forward_all(
    forwarder: Forwarder,
    requests: Sequence[AdminRequest],
    reply: Callable[[Answers], None],
    user: str,
    client: Hashable,
    queue: QueueActions,
) -> None:
    """Forward requests that are one command each. The leader must take batches."""
    batch: list[AdminRequest] = []
    lines: list[bytes] = []
    request_ids: list[str] = []
    weight = 0
    for number, request in enumerate(requests, 1):
        line = request.line
        added = new_request_id(request)
        if request.action in CLAIMS:
            if not request.delivery:  # A delivery needs the request id that was just made.
                request = with_delivery(replace(request, **added))
            added |= queue.delivery_of(request)
        if added:
            # Join the two JSON objects as text. Of two fields with one name, the later counts.
            without_closing_brace = line.rstrip()[:-1]
            without_opening_brace = json_bytes(added)[1:]
            line = b"%b,%b" % (without_closing_brace, without_opening_brace)
        batch.append(request)
        lines.append(line)
        request_ids.append(added.get("request_id", request.request_id))
        weight += 1 if request.action in _SMALL_ANSWERS else LARGE_LINES
        if weight >= MAX_BATCH_LINES or number == len(requests):
            answer = partial(_answer, batch, reply)
            forwarder.forward_changes(Forwarded(user, lines), request_ids, client, answer)
            batch = []
            lines = []
            request_ids = []
            weight = 0


def _answer(
    requests: Sequence[AdminRequest],
    reply: Callable[[Answers], None],
    results: Sequence[Raw | NefiaError],
) -> None:
    answers: list[tuple[AdminRequest, Result]] = []
    for request, result in zip(requests, results, strict=True):
        answers.append(
            (request, NotForwarded.of(result) if isinstance(result, NotLeader) else result)
        )
    reply(answers)


def perform_all(propose: Proposer, peer: str, changes: Forwarded, reply: Reply[bytes]) -> None:
    """Propose the changes that a follower has forwarded, and answer when all have a result."""
    set_caller(changes.user, peer)
    requests: list[AdminRequest] = []
    for line in changes.lines:
        request = parse_request(line)
        # The follower has checked each line, so only a liar or another version gets an error.
        if isinstance(request, BadLine):
            return reply(request.error)
        if not (is_one_command(request) and ACTIONS[request.action].members_may_ask):
            return reply(Permission(f"no member can ask for {request.action} in a batch"))
        requests.append(request)
    results: dict[int, Result] = {}

    def collect(answers: Answers) -> None:
        for request, result in answers:
            results[id(request)] = result
        if len(results) == len(requests):
            reply(encode_answers([(request, results[id(request)]) for request in requests]))

    return propose(requests, collect)

"""The work of `Client.push_many`, which sends any number of tasks in batches.

A batch is one request and one commit. Its request id derives from that of the call, and the same
tasks always give the same batches. So a call that has failed halfway can be repeated under its id:
the batches that were pushed get their first answers again.

So each batch needs a slot of its own (`attempts`), which the next call may use only once this call
has succeeded. The state then remembers as many batches as the largest call had, whatever the rate.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, TypeAlias

from msgspec.structs import replace

from nefia.api.parameters import LEVELS_ABOVE_JSON, MAX_NESTING, brackets, json_bytes
from nefia.api.queue import PushedMany, QueuePushMany, TaskParams
from nefia.api.values import (
    MAX_KEY_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_REQUEST_ID_CHARACTERS,
    Json,
    from_json,
)
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, OutcomeUnknown, TooLarge
from nefia.base.text import format_size, is_printable, nesting

MAX_TASKS = 1_000_000
MAX_BYTES = 256 * 1024**2
"""The limits of one call, which holds all its payloads before it pushes the first."""
BATCH_TASKS = 1_000
"""The most that a daemon takes in one push."""
BATCH_CHARACTERS = 75_000
"""The payloads and names of a batch, unless it has only one task. So much fits into a request
even if each character is escaped in 12 bytes, or if each pair is an array."""
BATCH_NUMBER_CHARACTERS = 13
"""The room that a request id must leave for the numbers of a batch and its part."""
PAYLOAD_LEVELS = MAX_NESTING - LEVELS_ABOVE_JSON

Send: TypeAlias = Callable[[QueuePushMany, str], Awaitable[PushedMany]]
"""Pushes a batch under a request id, with retries."""


def tasks_of(
    payloads: Iterable[Any], keys: Iterable[str | None] | None, options: TaskParams
) -> list[TaskParams]:
    """Return a task with these `options` for each payload. Raises InvalidArgument and TooLarge.

    The daemon checks the limits too, but only after it has taken the earlier batches.
    """
    # Each payload is encoded as it comes, since a generator may change it for the next.
    all_payloads = _payloads(payloads)
    if keys is None:
        return [replace(options, payload=payload) for payload in all_payloads]
    all_keys = [_key(*each) for each in islice(_numbered("keys", keys), MAX_TASKS + 1)]
    if len(all_keys) != len(all_payloads):
        raise InvalidArgument(
            f"there are {len(all_payloads)} payloads, but {len(all_keys)} keys",
            hint="give None for a task that has no key",
        )
    pairs = zip(all_payloads, all_keys, strict=True)
    return [replace(options, payload=payload, key=key) for payload, key in pairs]


def _payloads(values: Iterable[Any]) -> list[Json]:
    payloads = []
    size_bytes = 0
    for position, value in _numbered("payloads", values):
        payloads.append(_payload(position, value))
        size_bytes += len(payloads[-1].text)
        if len(payloads) > MAX_TASKS or size_bytes > MAX_BYTES:
            raise TooLarge(
                f"one call takes at most {MAX_TASKS} payloads and {format_size(MAX_BYTES)}",
                hint="push them in several calls, as with itertools.batched",
            )
    return payloads


def _payload(position: int, value: object) -> Json:
    try:
        payload = Json.of(value)
    except InvalidArgument as error:
        raise InvalidArgument(f"payloads[{position}]: {error.message}") from None
    text = payload.text
    if brackets(text) > PAYLOAD_LEVELS and nesting(text) > PAYLOAD_LEVELS:
        raise InvalidArgument(f"payloads[{position}] has more than {PAYLOAD_LEVELS} levels")
    if len(text) > MAX_PAYLOAD_BYTES:  # What counts is the compact form, which the daemon stores.
        _require_size(f"payloads[{position}]", json_bytes(from_json(text)), MAX_PAYLOAD_BYTES)
    return payload


def _key(position: int, key: object) -> str:
    if key is None:
        return ""
    if not isinstance(key, str):
        raise InvalidArgument(f"keys[{position}] must be text, not {type(key).__name__}")
    if not is_printable(key):
        raise InvalidArgument(f"keys[{position}] must hold printable characters only")
    _require_size(f"keys[{position}]", key.encode(), MAX_KEY_BYTES)
    return key


def _require_size(name: str, text: bytes, most: int) -> None:
    if len(text) > most:
        raise TooLarge(f"{name} has {len(text)} bytes; at most {most} are allowed")


def _numbered[T](name: str, values: Iterable[T]) -> Iterator[tuple[int, T]]:
    """Refuse one value in place of many. Its characters or keys would each become a task."""
    if isinstance(values, str | bytes | Mapping) or not isinstance(values, Iterable):
        raise InvalidArgument(
            f"{name} must be a list with an item for each task, not {type(values).__name__}",
            hint="use push for one task",
        )
    return enumerate(values)


async def push_all(send: Send, tasks: Sequence[TaskParams], request_id: str) -> list[str]:
    """Push the tasks in order, and return their ids."""
    most = MAX_REQUEST_ID_CHARACTERS - BATCH_NUMBER_CHARACTERS
    if len(request_id) > most:
        raise InvalidArgument(f"request_id must have at most {most} characters")
    ids: list[str] = []
    for number, batch in enumerate(_batches(tasks)):
        try:
            await _push(send, batch, f"{request_id}/{number}", ids)
        except NefiaError as error:
            raise _stopped(error, ids, request_id) from error
    return ids


async def _push(
    send: Send, batch: Sequence[TaskParams], batch_id: str, ids: list[str], part: int = 1
) -> None:
    """Push a batch, or else its halves: its keys may name tasks that are too large together.

    The state remembers that refusal too, so a repeated call makes the same halves. The ids of
    the pushed tasks are added to `ids`, also if the second half fails.
    """
    try:
        pushed = await send(QueuePushMany(tuple(batch)), f"{batch_id}.{part}")
    except TooLarge:
        if len(batch) == 1:
            raise
        half = len(batch) // 2
        await _push(send, batch[:half], batch_id, ids, 2 * part)
        await _push(send, batch[half:], batch_id, ids, 2 * part + 1)
    else:
        ids += [task.id for task in pushed.tasks]


def _batches(tasks: Sequence[TaskParams]) -> Iterator[list[TaskParams]]:
    batch: list[TaskParams] = []
    left = BATCH_CHARACTERS
    for task in tasks:
        size = len(task.payload.text) + len(f"{task.queue}{task.host}{task.key}")
        if batch and (size > left or len(batch) == BATCH_TASKS):
            yield batch
            batch = []
            left = BATCH_CHARACTERS
        left -= size
        batch.append(task)
    if batch:
        yield batch


def _stopped(error: NefiaError, ids: list[str], request_id: str) -> NefiaError:
    """Return the error of a batch as that of the call, which has pushed the tasks `ids`."""
    fields = error.to_json() | {"request_id": request_id, "pushed": ids}
    if ids:
        fields["message"] = f"after {len(ids)} tasks were pushed: {error.message}"
        fields["changed"] = error.changed or True
    is_final = isinstance(error, Conflict)  # A repeat would get the same refusal.
    if (ids and not is_final) or isinstance(error, OutcomeUnknown):
        fields["hint"] = f"to go on, repeat the call with request_id={request_id!r}"
    return NefiaError.from_json(fields)

"""The clients' requests and answers, as JSON lines that other checkers can read.

Each line is `{"client", "op", "args", "call", "return", "result"}`. `op` and `args` are an action
of the admin API and its parameters. `call` and `return` are seconds on one clock for all clients.
`result` is the action's result, or `{"error": code}` for a refusal that changed nothing. If the
outcome is unknown, `return` and `result` are null: the operation may take effect at any time after
its call, or never. The client continues regardless, so its operations can then overlap.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from math import inf
from typing import Any, TypeAlias

from attrs import evolve, field, frozen

Json: TypeAlias = Any
"""A value that `json.loads` returns."""

FIELDS = ("client", "op", "args", "call", "return", "result")


def _not_before_call(operation: Operation, _: object, returned: float | None) -> None:
    if returned is not None and returned < operation.call:
        raise ValueError(f"it returned at {returned}, before its call at {operation.call}")
    if (returned is None) != (operation.result is None):
        raise ValueError('"return" and "result" must both be null, or neither')


@frozen
class Operation:
    """One call of one client. `returned` and `result` are None if the outcome is unknown."""

    client: str
    op: str
    args: Mapping[str, Json]
    call: float
    result: Json
    returned: float | None = field(validator=_not_before_call)

    @property
    def pending(self) -> bool:
        return self.returned is None

    @property
    def latest(self) -> float:
        """The time by which the operation has taken effect, if it ever does."""
        return inf if self.returned is None else self.returned

    @property
    def refusal(self) -> str | None:
        """The error code of the answer, or None."""
        code: str | None = self.result.get("error") if isinstance(self.result, dict) else None
        return code

    def to_line(self) -> str:
        values = (self.client, self.op, self.args, self.call, self.returned, self.result)
        return json.dumps(dict(zip(FIELDS, values, strict=True)), allow_nan=False)

    @classmethod
    def from_line(cls, line: str) -> Operation:
        """Parse a line that `to_line` wrote. Raises ValueError for any other."""
        fields = json.loads(line)
        if not isinstance(fields, dict) or fields.keys() != set(FIELDS):
            raise ValueError(f"it is not an object of {', '.join(FIELDS)}")
        return cls(
            client=fields["client"],
            op=fields["op"],
            args=fields["args"],
            call=fields["call"],
            result=fields["result"],
            returned=fields["return"],
        )


def canonical(value: Json) -> str:
    """Encode a value so that equal values have equal texts."""
    return json.dumps(value, sort_keys=True)


def repeated_requests(history: Iterable[Operation]) -> frozenset[str]:
    """Return the request ids that were used more than once. A model need only remember these."""
    used = Counter(operation.args.get("request_id", "") for operation in history)
    return frozenset(request for request, times in used.items() if request and times > 1)


def pending_from(operation: Operation) -> Operation:
    """Return the same call with an unknown outcome."""
    return evolve(operation, returned=None, result=None)


def to_lines(history: Iterable[Operation]) -> Iterator[str]:
    """Return one line for each operation, including its line feed."""
    return (f"{operation.to_line()}\n" for operation in history)


def from_lines(lines: Iterable[str]) -> list[Operation]:
    """The inverse of `to_lines`. Raises ValueError, which names the line."""
    history = []
    for number, line in enumerate(lines, start=1):
        try:
            history.append(Operation.from_line(line))
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
    return history


class Recorder:
    """Records the operations of all clients. `now` is their common clock, in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._operations: list[Operation] = []

    def called(self, client: str, op: str, args: Mapping[str, Json]) -> int:
        """Record a call, and return the number to pass to `answered`."""
        # Copy the arguments, so that the caller's later changes do not alter the history.
        args = json.loads(json.dumps(args))
        self._operations.append(Operation(client, op, args, self._now(), None, None))
        return len(self._operations) - 1

    def answered(self, number: int, answer: Mapping[str, Json]) -> None:
        """Record an answer: `{"ok": true, "result"}` or `{"ok": false, "error"}`, as on the socket.

        An error that does not say `"changed": false` leaves the outcome unknown.
        """
        if answer["ok"]:
            result = json.loads(json.dumps(answer["result"]))
        elif answer["error"]["changed"] is False:
            result = {"error": answer["error"]["code"]}
        else:
            return
        operation = self._operations[number]
        assert operation.pending, operation
        self._operations[number] = evolve(operation, returned=self._now(), result=result)

    @property
    def history(self) -> tuple[Operation, ...]:
        """The operations in the order of their calls."""
        return tuple(self._operations)

"""The types that the parameters of many actions share, with their limits."""

import json
from functools import lru_cache
from math import ceil
from typing import Annotated, Any, Self, TypeAlias

import msgspec
from msgspec import Meta

from nefia.base.errors import InvalidArgument
from nefia.base.text import format_duration, parse_duration

MAX_REQUEST_ID_CHARACTERS = 128
DEFAULT_PAGE_RECORDS = 100
LONG_PAGE_RECORDS = 500
"""The page size when all records are wanted. Each page takes a round trip to a majority."""

# The state enforces these too, so they may change only as `nefia.state.limits` says.
MAX_REASON_CHARACTERS = 200
"""The length of the reason that an operator gives for a change."""
MAX_PAGE_RECORDS = 1_000
MAX_CLAIM_TASKS = 1_000
MAX_PRIORITY = 1_000_000
"""Priorities range from the negative of this to this."""
MAX_ATTEMPTS = 1_000
MAX_DELIVERY_BYTES = 32
MAX_PAYLOAD_BYTES = 256 * 1024
MAX_KEY_BYTES = 256
MAX_VALUE_BYTES = 64 * 1024
"""The size of a value in the key-value store. Escaped as JSON, it still fits into a page."""
MAX_EVENTS = 1_000
"""The length of the history. A new event displaces the oldest."""

Name: TypeAlias = Annotated[str, Meta(min_length=1)]
Integer: TypeAlias = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
"""An integer that MessagePack can hold."""
Reason: TypeAlias = Annotated[
    Name,
    Meta(max_length=MAX_REASON_CHARACTERS, description="A note for the history and the log."),
]
Cursor: TypeAlias = Annotated[
    str, Meta(description="The `cursor` of the previous answer, to continue.")
]
NextCursor: TypeAlias = Annotated[
    str | None, Meta(description="Pass it to get the next page. Null on the last page.")
]
PageLimit: TypeAlias = Annotated[
    int,
    Meta(
        ge=1,
        le=MAX_PAGE_RECORDS,
        description="The maximum number of records to return. A page also ends at 512 KiB.",
    ),
]


@lru_cache(maxsize=1024)
def _milliseconds(text: str) -> int:
    """Parse a duration. It is cached, since few distinct values occur."""
    return ceil(round(parse_duration(text) * 1000, 3))


class Duration:
    """A duration, which is sent as text such as "1m30s". Raises ValueError for other text."""

    __slots__ = ("ms", "text")

    def __init__(self, text: str) -> None:
        self.text = text
        self.ms = _milliseconds(text)
        """Rounded up, so that no wait becomes zero."""

    def __repr__(self) -> str:
        return f"Duration({self.text!r})"

    def at_most(self, name: str, most_ms: int) -> None:
        """Raise InvalidArgument if this value of the parameter `name` is longer than `most_ms`."""
        if self.ms > most_ms:
            most = format_duration(most_ms / 1000)
            raise InvalidArgument(f'"{name}" must be at most {most}, not "{self.text}"')


_to_json = json.JSONEncoder(allow_nan=False).encode


def from_json(text: bytes) -> Any:
    """Return what `json.loads` would, in a quarter of the time. Raises ValueError."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:  # It refuses lone surrogates, which a payload may have.
        return json.loads(text)


class Json:
    """Any JSON value. It is kept encoded, since decoded JSON can take twenty times the memory."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text

    def __repr__(self) -> str:
        return f"Json({self.text!r})"

    @classmethod
    def of(cls, value: object) -> Self:
        """Encode `value`, or raise InvalidArgument."""
        try:
            return cls(_to_json(value).encode())
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArgument(f"the value is not JSON: {error}") from None


def to_plain(value: object) -> Any:
    """Act as msgspec's `enc_hook`."""
    if isinstance(value, Duration):
        return value.text
    if isinstance(value, Json):
        return from_json(value.text)
    raise TypeError(f"one is a {type(value).__name__}")

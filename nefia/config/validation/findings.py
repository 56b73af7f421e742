"""The result of a check, and helpers that the checks share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeAlias, TypeVar

from attrs import frozen

from nefia.config.schema.services import (
    ServiceBase,
)
from nefia.config.schema.top_level import Config

S = TypeVar("S", bound=ServiceBase)
Sentences: TypeAlias = Iterator[str]


@frozen
class Finding:
    """`keys` are those it rests on; it is reported at the first."""

    keys: tuple[str, ...]
    sentence: str


def duplicates(values: Iterable[tuple[int, str]]) -> dict[int, int]:
    """Of numbered values: by the number of each that stood before, the number of the first."""
    first_with: dict[str, int] = {}
    return {
        number: first
        for number, value in values
        if (first := first_with.setdefault(value, number)) != number
    }


def services_of_kind(config: Config, kind: type[S]) -> list[tuple[int, S]]:
    """The services of one kind with their numbers in the list."""
    return [(n, each) for n, each in enumerate(config.services) if isinstance(each, kind)]

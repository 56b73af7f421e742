"""The result of a check, and helpers that the checks share."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias

from attrs import frozen

from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.top_level import Config

Messages: TypeAlias = Iterator[str]


@frozen
class Finding:
    """An error that a check has found."""

    keys: tuple[str, ...]
    """The keys that the finding depends on. It is reported at the first."""
    message: str


Check: TypeAlias = Callable[[Config], Iterator[Finding]]


def duplicates(values: Iterable[tuple[int, str]]) -> dict[int, int]:
    """Map the index of each repeated value to the index of its first occurrence."""
    first_with: dict[str, int] = {}
    repeats = {}
    for number, value in values:
        first = first_with.setdefault(value, number)
        if first != number:
            repeats[number] = first
    return repeats


def services_of_kind[S: ServiceBase](config: Config, kind: type[S]) -> list[tuple[int, S]]:
    """Return the services of one kind, each with its index in the list."""
    return [(n, each) for n, each in enumerate(config.services) if isinstance(each, kind)]

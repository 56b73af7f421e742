"""Counts the work in each round of the event loop, since a long round delays all other tasks."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import trio
from attrs import define, field


@define(eq=False, slots=False)
class Rounds(trio.abc.Instrument):
    """`done` counts the calls of `note` in each round."""

    number: int = 0
    done: Counter[int] = field(factory=Counter)

    def before_io_wait(self, timeout: float) -> None:
        self.number += 1

    def note(self) -> None:
        self.done[self.number] += 1

    @property
    def most(self) -> int:
        """The largest count of any round."""
        return max(self.done.values(), default=0)


@contextmanager
def counted_rounds() -> Iterator[Rounds]:
    rounds = Rounds()
    trio.lowlevel.add_instrument(rounds)
    try:
        yield rounds
    finally:
        trio.lowlevel.remove_instrument(rounds)

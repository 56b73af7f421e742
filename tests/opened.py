"""A base class for resources of tests and benchmarks that last for a `with` block."""

from abc import ABC, abstractmethod
from contextlib import ExitStack
from types import TracebackType
from typing import Self


class Opened(ABC):
    """A context manager composed of others. They all exit with it, or if one fails to enter."""

    stack: ExitStack
    """More parts can be entered here, for as long as it is open."""

    @abstractmethod
    def open(self, stack: ExitStack) -> None:
        """Enter the parts on `stack`, and wait until they are usable."""

    def __enter__(self) -> Self:
        with ExitStack() as on_failure:
            self.stack = on_failure.enter_context(ExitStack())
            self.open(self.stack)
            on_failure.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stack.__exit__(kind, error, trace)

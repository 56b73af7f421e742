"""A value that one task waits for and another supplies."""

import trio
from outcome import Error, Value


class Promise[T]:
    """Only the first result counts; later ones are ignored."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._result: Value[T] | Error | None = None

    def settle(self, result: T | Exception) -> None:
        if self._result is None:
            self._result = Error(result) if isinstance(result, Exception) else Value(result)
            self._event.set()

    async def wait(self) -> T:
        """Wait for the value, or raise the error that was supplied instead."""
        await self._event.wait()
        assert self._result is not None
        return self._result.unwrap()

"""Stands in for a stdin that the caller has closed, as with `<&-`. Python leaves None for it."""

import io
from typing import NoReturn, TextIO

from nefia.base.errors import InvalidArgument


class _Closed(io.RawIOBase):
    def readable(self) -> bool:
        return True

    def readinto(self, buffer: object, /) -> NoReturn:
        self.fileno()

    def fileno(self) -> NoReturn:
        raise InvalidArgument("stdin is closed", hint="redirect it from a file or a pipe")


def closed_stdin() -> TextIO:
    """Return a stream that is no terminal, and that refuses to be read.

    /dev/null would not do: `nefia kv put KEY -` would replace the value with an empty one.
    """
    return io.TextIOWrapper(io.BufferedReader(_Closed()), encoding="utf-8")

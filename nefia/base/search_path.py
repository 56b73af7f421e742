"""Finds the file that a command line's word stands for, as execvp(3) does.

The guard starts what it finds here, and every check of a service judges what it finds here. So a
service with a virtual environment in its own PATH cannot pass with one program and run another.
"""

import os
from collections.abc import Iterator, Mapping

from attrs import frozen


@frozen
class SearchPath:
    """Where one command's programs are looked up."""

    places: tuple[str, ...]
    """The directories of its PATH."""
    directory: str = ""
    """Its working directory, or "" if it inherits that."""

    @classmethod
    def of(cls, environment: Mapping[str, str], directory: str | None = None) -> SearchPath:
        """A command whose `environment` has no PATH inherits this process's."""
        places = os.get_exec_path(environment if "PATH" in environment else None)
        return cls(tuple(places), directory or "")

    def located(self, path: str) -> str:
        """Return `path` as the command sees it. It stays relative without a working directory."""
        if not self.directory or os.path.isabs(path):
            return path
        return os.path.join(self.directory, path.removeprefix("./"))

    def candidates(self, word: str) -> Iterator[str]:
        """Yield the paths at which the program is looked for, in order. They need not exist."""
        if "/" in word:
            yield self.located(word)
        else:
            yield from (self.located(os.path.join(place or ".", word)) for place in self.places)

    def find_all(self, word: str) -> Iterator[str]:
        """Yield the candidates that are executable files. Blocks."""
        return filter(_is_executable, self.candidates(word))

    def find(self, word: str) -> str | None:
        """Return the path of the program, or None if no candidate can be executed. Blocks."""
        return next(self.find_all(word), None)

    def script(self, interpreter: str, word: str) -> str:
        """Return the word, or the path at which this interpreter finds such a script. Blocks.

        bash and ksh search the PATH for one that is not in their working directory.
        """
        searches = os.path.basename(interpreter) in ("bash", "ksh") and "/" not in word
        if searches and not os.path.exists(self.located(word)):
            return next(filter(os.path.isfile, self.candidates(word)), word)
        return word


def _is_executable(path: str) -> bool:
    return os.path.isfile(path) and os.access(path, os.X_OK)

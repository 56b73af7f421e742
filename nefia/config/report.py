"""Collects the errors in nefia.yaml, so that all are reported at once, with their lines."""

from pathlib import Path
from typing import NoReturn

from attrs import asdict, define, field, frozen

from nefia.base.errors import InvalidConfiguration

MAX_MISTAKES_SHOWN = 100
MAIN_FILE = "nefia.yaml"


@frozen
class Mistake:
    line: int
    key: str
    """The full name of the key, or "" for the file as a whole."""
    message: str


@define
class Report:
    """The errors found in one file so far, and the line of each key in it."""

    path: Path
    mistakes: list[Mistake] = field(factory=list)
    lines: dict[str, int] = field(factory=dict)
    subject: str = MAIN_FILE
    """What the file should be."""

    def add(self, key: str, message: str, line: int | None = None) -> None:
        """Record an error. Raises InvalidConfiguration when there are too many to continue."""
        self.mistakes.append(Mistake(line or self.line_of(key), key, message))
        if len(self.mistakes) >= MAX_MISTAKES_SHOWN:
            raise self.error()

    def fail(self, message: str, line: int = 1) -> NoReturn:
        """Record an error that prevents further reading, and raise InvalidConfiguration."""
        self.add("", message, line)
        raise self.error()

    def is_faulty(self, key: str) -> bool:
        """Return whether `key`, or a section around it, already has an error."""
        return any(m.key in ("", key) or key.startswith(m.key + ".") for m in self.mistakes)

    def line_of(self, key: str) -> int:
        """Return the line of `key`, or of the innermost section around it that is in the file."""
        while key and key not in self.lines:
            key = key.rpartition(".")[0]
        return self.lines.get(key, 1)

    def error(self) -> InvalidConfiguration:
        """Return one exception that lists all errors, in the order of their lines."""
        ordered = sorted(self.mistakes, key=lambda m: m.line)
        messages = [
            ": ".join(part for part in (f"{self.path}:{m.line}", m.key, m.message) if part)
            for m in ordered
        ]
        if len(messages) >= MAX_MISTAKES_SHOWN:
            messages.append(f"{self.path}: only the first {MAX_MISTAKES_SHOWN} mistakes are shown")
        places = [*map(asdict, ordered)]
        return InvalidConfiguration("\n".join(messages), mistakes=messages, places=places)

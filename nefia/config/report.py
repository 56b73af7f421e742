"""Collects the errors in nefia.yaml, so that all are reported at once, with their lines."""

from __future__ import annotations

from pathlib import Path
from typing import NoReturn

from attrs import define, field, frozen

from nefia.base.errors import InvalidConfiguration

MAX_MISTAKES_SHOWN = 100


@frozen
class Mistake:
    line: int
    key: str
    sentence: str


@define
class Report:
    """The mistakes found in one file so far, and the line of each key in it."""

    path: Path
    mistakes: list[Mistake] = field(factory=list)
    lines: dict[str, int] = field(factory=dict)

    def add(self, key: str, sentence: str, line: int | None = None) -> None:
        """Note a mistake. Raises InvalidConfiguration when there are too many to go on."""
        self.mistakes.append(Mistake(line or self.line_of(key), key, sentence))
        if len(self.mistakes) >= MAX_MISTAKES_SHOWN:
            raise self.error()

    def fail(self, sentence: str, line: int = 1) -> NoReturn:
        """Raises InvalidConfiguration for a file that cannot be read any further."""
        self.add("", sentence, line)
        raise self.error()

    def is_faulty(self, key: str) -> bool:
        """Whether `key`, or a section that it stands in, has a mistake already."""
        return any(m.key in ("", key) or key.startswith(m.key + ".") for m in self.mistakes)

    def line_of(self, key: str) -> int:
        """The line of `key`, or of the innermost section around it that is in the file."""
        while key and key not in self.lines:
            key = key.rpartition(".")[0]
        return self.lines.get(key, 1)

    def error(self) -> InvalidConfiguration:
        """All mistakes, in the order of their lines."""
        messages = [
            ": ".join(part for part in (f"{self.path}:{m.line}", m.key, m.sentence) if part)
            for m in sorted(self.mistakes, key=lambda m: m.line)
        ]
        if len(messages) >= MAX_MISTAKES_SHOWN:
            messages.append(f"{self.path}: only the first {MAX_MISTAKES_SHOWN} mistakes are shown")
        return InvalidConfiguration("\n".join(messages), mistakes=messages)

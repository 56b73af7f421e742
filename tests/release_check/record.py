"""The results of all runs so far, and the table that sums them up."""

from __future__ import annotations

import json
import math
import secrets
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from attrs import asdict, evolve, field, frozen
from attrs.validators import ge, in_, instance_of, lt, matches_re

from tests.release_check.source_tree import SourceTree
from tests.release_check.stage import FORMS, NORMAL, Stage

PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"
COLUMNS = ("stage", "source tree", "result", "minutes", "reason")

_TEXT = instance_of(str)
_SECONDS = [ge(0), lt(math.inf)]


@frozen
class Result:
    stage: str = field(validator=_TEXT)
    product: str = field(validator=_TEXT)
    """The id of the files on which every stage depends."""
    tree: str = field(validator=_TEXT)
    """The id of all that this stage depends on."""
    form: str = field(validator=in_(FORMS))
    log: str = field(validator=matches_re(r"\w[\w.-]*\.log"))
    """The name of the run's log, which no run on any other machine has."""
    began: float = field(validator=_SECONDS)
    outcome: str = field(default=NOT_RUN, validator=in_((PASSED, FAILED, NOT_RUN)))
    reason: str = field(default="running, or killed", validator=_TEXT)
    seconds: float = field(default=0.0, validator=_SECONDS)


def encode(results: Iterable[Result]) -> str:
    return json.dumps([asdict(each) for each in results], indent=1)


def decode(text: str | bytes) -> list[Result]:
    """Raise ValueError, with a message for people, if the text is corrupt."""
    try:
        runs = json.loads(text)
    except ValueError:
        raise ValueError("it is not JSON") from None
    if not isinstance(runs, list):
        raise ValueError("it is not a list of runs")
    results = []
    for number, run in enumerate(runs, start=1):
        try:
            results.append(Result(**run))
        except (ValueError, TypeError):
            raise ValueError(f"run {number} has a missing, unknown or invalid field") from None
    return results


def elapsed_seconds(results: Iterable[Result]) -> float:
    """Return for how long at least one of these runs was under way."""
    total = 0.0
    counted_until = 0.0
    for result in sorted(results, key=lambda each: each.began):
        ended = max(result.began + result.seconds, counted_until)
        total += ended - max(result.began, counted_until)
        counted_until = ended
    return total


def _hours(seconds: float) -> str:
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes:02} min"


class Record:
    """A file of results, oldest first, as it bears on one source tree."""

    def __init__(self, path: Path, tree: SourceTree) -> None:
        self._path = path
        self.tree = tree
        try:
            self.results = decode(path.read_bytes()) if path.exists() else []
        except ValueError as error:
            sys.exit(f"{path} is corrupt ({error}). Repair it, or delete it to start over.")

    def begin(self, stage: Stage, form: str) -> int:
        """Return the run's number, for `end`."""
        tree = self.tree.id_for(stage)
        log = f"{len(self.results) + 1:03}-{stage.name}-{secrets.token_hex(4)}.log"
        self.results.append(Result(stage.name, self.tree.product, tree, form, log, time.time()))
        self._save()
        return len(self.results) - 1

    def end(self, number: int, outcome: str, reason: str, seconds: float) -> None:
        begun = self.results[number]
        self.results[number] = evolve(begun, outcome=outcome, reason=reason, seconds=seconds)
        self._save()

    def news_in(self, others: Iterable[Result]) -> list[Result]:
        """Return the runs that this record lacks, or whose end it lacks."""
        runs = {each.log: each for each in self.results}
        # A run that was exported before its end has no duration yet.
        return [new for new in others if new.log not in runs or new.seconds > runs[new.log].seconds]

    def merge(self, others: Iterable[Result]) -> list[Result]:
        """Add the runs of another checkout, and return those that are news here."""
        news = self.news_in(others)
        runs = {each.log: each for each in (*self.results, *news)}
        self.results = sorted(runs.values(), key=lambda each: each.began)
        self._save()
        return news

    def _save(self) -> None:
        unfinished = self._path.with_suffix(".new")
        unfinished.write_text(encode(self.results))
        unfinished.replace(self._path)

    def has_passed(self, stage: Stage, form: str) -> bool:
        """Return whether its last run on this tree passed, in this form or a longer one."""
        if not (runs := self._on_this_tree(stage)):
            return False
        is_long_enough = FORMS.index(runs[-1].form) >= FORMS.index(stage.form(form))
        return runs[-1].outcome == PASSED and is_long_enough

    def table(self, stages: Sequence[Stage]) -> str:
        """Return a Markdown table, with a row for each stage."""
        rows = [COLUMNS, *map(self._row, stages)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        widths[-1] = len(COLUMNS[-1])  # One long reason would make every line wrap.
        rows.insert(1, tuple("-" * width for width in widths))
        return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)

    def durations(self, stages: Sequence[Stage]) -> str:
        """Say how long the check has taken, without the pauses in which nothing ran."""
        current = [runs[-1] for stage in stages if (runs := self._on_this_tree(stage))]
        attempts = [each for each in self.results if each.product == self.tree.product]
        return (
            f"The current results took {_hours(elapsed_seconds(current))}. Stages can overlap, and "
            f"their own times add up to {_hours(sum(each.seconds for each in current))}.\n"
            f"With the attempts before them, the check of this product took "
            f"{_hours(elapsed_seconds(attempts))}."
        )

    def _on_this_tree(self, stage: Stage) -> list[Result]:
        tree = self.tree.id_for(stage)
        return [each for each in self.results if (each.stage, each.tree) == (stage.name, tree)]

    def _row(self, stage: Stage) -> tuple[str, ...]:
        here = self._on_this_tree(stage)
        runs = here or [each for each in self.results if each.stage == stage.name]
        if not runs:
            return stage.name, "", NOT_RUN, "", "never started"
        last = runs[-1]
        result = last.outcome if last.form == NORMAL else f"{last.outcome} ({last.form})"
        reasons = [] if here else [f"{result} on other files"]
        if last.reason:
            reasons.append(last.reason)
        # Neither a second attempt nor an edit of a test may hide that a stage has failed.
        attempts = [each for each in self.results if each.stage == stage.name and each is not last]
        failed_on = [each.product for each in attempts if each.outcome == FAILED]
        if failures := failed_on.count(self.tree.product):
            reasons.append(f"other failures on this product: {failures}")
        return (
            stage.name,
            last.tree,
            result if here else "outdated",
            f"{last.seconds / 60:.1f}",
            "; ".join(reasons).replace("|", "\\|"),
        )

"""The results of all runs so far, and the table that sums them up."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from attrs import asdict, evolve, field, frozen
from attrs.validators import in_

from tests.release_check.source_tree import SourceTree
from tests.release_check.stage import FORMS, NORMAL, Stage

PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"
COLUMNS = ("stage", "source tree", "result", "minutes", "reason")


@frozen
class Result:
    stage: str
    tree: str
    """The id of the files on which the stage depends."""
    form: str = field(validator=in_(FORMS))
    outcome: str = field(validator=in_((PASSED, FAILED, NOT_RUN)))
    reason: str = ""
    seconds: float = 0.0


class Record:
    """A file of results, oldest first, as it bears on one source tree."""

    def __init__(self, path: Path, tree: SourceTree) -> None:
        self._path = path
        self.tree = tree
        try:
            stored = json.loads(path.read_text()) if path.exists() else []
            self.results = [Result(**each) for each in stored]
        except (ValueError, TypeError) as error:
            sys.exit(f"{path} is corrupt ({error.args[0]}). Repair it, or delete it to start over.")

    def begin(self, stage: Stage, form: str) -> int:
        """Return the run's number, for `end`."""
        tree = self.tree.id_for(stage)
        self.results.append(Result(stage.name, tree, form, NOT_RUN, "running, or killed"))
        self._save()
        return len(self.results) - 1

    def end(self, number: int, outcome: str, reason: str, seconds: float) -> None:
        begun = self.results[number]
        self.results[number] = evolve(begun, outcome=outcome, reason=reason, seconds=seconds)
        self._save()

    def _save(self) -> None:
        unfinished = self._path.with_suffix(".new")
        unfinished.write_text(json.dumps([asdict(each) for each in self.results], indent=1))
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

    def _on_this_tree(self, stage: Stage) -> list[Result]:
        tree = self.tree.id_for(stage)
        return [each for each in self.results if (each.stage, each.tree) == (stage.name, tree)]

    def _row(self, stage: Stage) -> tuple[str, ...]:
        here = self._on_this_tree(stage)
        runs = here or [each for each in self.results if each.stage == stage.name]
        if not runs:
            return stage.name, "", NOT_RUN, "", "never started"
        last = runs[-1]
        reasons = [last.reason] if last.reason else []
        # A second attempt must not hide that a stage fails by chance.
        if failures := sum(each.outcome == FAILED for each in here[:-1]):
            reasons.append(f"earlier failures on this tree: {failures}")
        return (
            stage.name,
            last.tree if here else f"{last.tree} (outdated)",
            last.outcome if last.form == NORMAL else f"{last.outcome} ({last.form})",
            f"{last.seconds / 60:.1f}",
            "; ".join(reasons).replace("|", "\\|"),
        )

"""Gives nodes the `recording_service`, and reads when and where it has run."""

import sys
from collections.abc import Sequence
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

from attrs import frozen

from tests.lab import recording_service
from tests.lab.services import command


@frozen
class Life:
    """One process of a service. `ended` is its latest heartbeat."""

    node_id: str
    term: int
    service: int
    pid: int
    began: float
    ended: float
    had_lock: bool


@frozen
class Run:
    """All processes of one start of a service."""

    lives: tuple[Life, ...]

    @property
    def node_id(self) -> str:
        return self.lives[0].node_id

    @property
    def key(self) -> tuple[str, int, int]:
        first = self.lives[0]
        return first.node_id, first.term, first.service

    @property
    def began(self) -> float:
        return min(life.began for life in self.lives)

    @property
    def ended(self) -> float:
        return max(life.ended for life in self.lives)

    @property
    def had_lock(self) -> bool:
        return all(life.had_lock for life in self.lives)

    @property
    def lives_on(self) -> bool:
        return any(Path(f"/proc/{life.pid}").exists() for life in self.lives)


def _life(path: Path) -> Life:
    node_id, term, service, pid = path.name.rsplit(".", 3)
    began, ended, had_lock = recording_service.LIFE.unpack(path.read_bytes())
    return Life(node_id, int(term), int(service), int(pid), began, ended, had_lock)


class Recorder:
    def __init__(self, directory: Path) -> None:
        self._lives = directory / "lives"
        self._lives.mkdir()

    def service(self, mode: str = "polite", **keys: Any) -> dict[str, Any]:
        script = (sys.executable, "-I", "-S", recording_service.__file__)
        return command("app", *script, self._lives, mode, **keys)

    def runs(self, since: float = 0.0) -> list[Run]:
        """Return the runs that began at that time or later, in the order of their starts."""
        lives = [_life(path) for path in sorted(self._lives.glob("[!.]*"))]
        by_service = groupby(lives, key=lambda life: (life.node_id, life.term, life.service))
        runs = (Run(tuple(group)) for _, group in by_service)
        return sorted((run for run in runs if run.began >= since), key=lambda run: run.began)

    def alive(self) -> list[Run]:
        return [run for run in self.runs() if run.lives_on]

    def forget_ended(self) -> None:
        """In a long trial, other processes would get the pids of old runs."""
        for path in self._lives.glob("[!.]*"):
            if not Path(f"/proc/{_life(path).pid}").exists():
                path.unlink()


def overlaps_of(runs: Sequence[Run]) -> tuple[str, ...]:
    """Describe the overlaps among `runs`, of which the first was running before the fault."""
    found = [f"{run.key} did not get the lock" for run in runs[1:] if not run.had_lock]
    for number, run in enumerate(runs):
        for later in runs[number + 1 :]:
            if run.ended > later.began:
                seconds = min(run.ended, later.ended) - later.began
                found.append(f"{later.key} began {seconds:.3f} s before {run.key} had ended")
    return tuple(found)


def moves_of(runs: Sequence[Run]) -> int:
    return sum(one.node_id != other.node_id for one, other in pairwise(runs))

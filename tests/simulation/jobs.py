"""Divides seeds among the simulators, and runs or replays a single seed."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from attrs import frozen

from tests.hash_seeds import printed_under_hash_seeds
from tests.simulation import (
    claiming_ahead,
    core_simulator,
    daemon_simulator,
    hostile,
    kv,
    provisioning,
)
from tests.simulation.availability.schedule import Availability
from tests.simulation.history import to_lines
from tests.simulation.hostile_client import HostileSimulation
from tests.simulation.hostile_member import LyingMember
from tests.simulation.long_jobs import LongJobs
from tests.simulation.report import Report

SIMULATORS: dict[str, Callable[..., Report]] = {
    "core": core_simulator.simulate,
    "hostile": hostile.simulate_hostile,
    "daemon": daemon_simulator.simulate,
    "availability": partial(daemon_simulator.simulate, of=Availability),
    "jobs": partial(daemon_simulator.simulate, of=LongJobs),
    "kv": kv.simulate,
    "workers": claiming_ahead.simulate,
    "provisioning": provisioning.simulate,
    "hostile-clients": partial(daemon_simulator.simulate, of=HostileSimulation),
    "hostile-member": partial(daemon_simulator.simulate, of=LyingMember),
}

DAEMON_SHARE = 10
"""If both simulators run, the daemon gets one seed for this many core seeds."""
DAEMON_SECONDS_SHARE = 2
"""Core seeds are this many times longer, since the daemon needs ten times the CPU."""

COMPARED_SECONDS = 8.0

TRACE_HASHES = """
from tests.simulation.jobs import SIMULATORS
for seed in {seeds}:
    print(seed, SIMULATORS[{kind!r}](seed, {seconds}).trace_hash)
"""


@frozen
class Job:
    """One seed to run. `histories` is an optional directory for the clients' history."""

    kind: str
    seed: int
    seconds: float
    histories: Path | None = None

    @property
    def history_file(self) -> Path | None:
        return self.histories and self.histories / f"{self.kind}-{self.seed}.jsonl"

    @property
    def replay(self) -> str:
        """The command that replays this seed."""
        return (
            f"python -m tests.simulation.run --kind {self.kind} --seed {self.seed} "
            f"--seconds {self.seconds:g} --transcript"
        )


@frozen
class Plan:
    """A range of seeds for one simulator."""

    kind: str
    first: int
    seeds: int
    seconds: float

    def jobs(self, histories: Path | None) -> Iterator[Job]:
        for seed in range(self.first, self.first + self.seeds):
            yield Job(self.kind, seed, self.seconds, histories)


def plans(kind: str | None, first: int, seeds: int, seconds: float) -> tuple[Plan, ...]:
    """Plan `kind` alone, or else the core and the daemon's share of seeds and seconds."""
    if kind is not None:
        return (Plan(kind, first, seeds, seconds),)
    return (
        Plan("core", first, seeds, seconds),
        Plan("daemon", first, -(-seeds // DAEMON_SHARE), seconds / DAEMON_SECONDS_SHARE),
    )


def perform(job: Job, *, transcript: bool = False) -> Report:
    """Run one seed. Its history is written to its file, if any, and dropped from the report."""
    report = SIMULATORS[job.kind](job.seed, job.seconds, transcript=transcript)
    if job.history_file is not None and report.history:
        job.history_file.write_text("".join(to_lines(report.history)))
    report.history = ()
    return report


def unequal_under_hash_seeds(kind: str, seeds: range | list[int]) -> list[int]:
    """Return the seeds whose traces depend on the process's hash seed."""
    program = TRACE_HASHES.format(kind=kind, seeds=list(seeds), seconds=COMPARED_SECONDS)
    texts = [frozenset(text.splitlines()) for text in printed_under_hash_seeds(program)]
    assert all(len(lines) == len(seeds) for lines in texts), "a line for each seed"
    return unequal_seeds(texts)


def unequal_seeds(texts: list[frozenset[str]]) -> list[int]:
    """Return the seeds whose lines differ between the texts. Each line begins with its seed."""
    different = frozenset().union(*texts) - frozenset.intersection(*texts)
    return sorted({int(line.partition(" ")[0]) for line in different})

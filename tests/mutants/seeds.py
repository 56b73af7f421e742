"""`python -m tests.mutants.seeds SIMULATOR SECONDS SEED...` runs seeds until one has a violation.

It prints one line for each seed: its violation, or an empty line. A crash ends the program.
"""

import signal
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from attrs import frozen

import nefia
from tests.mutants.failures import crash_in

SEED_CPU_SECONDS = 120.0
"""The limit for one seed. It counts CPU time, so a busy machine does not reach it sooner."""


@frozen
class Simulator:
    module: str
    seeds: int
    """The most that a mutant gets. This is several times what any needs, because each change to
    the protocol's timing draws the schedules again."""
    violation: Callable[..., str] = lambda simulate, seed, _: simulate(seed).violation
    """Returns or raises the violation, given the module's `simulate`, a seed and the seconds."""


def _timed(simulate, seed: int, seconds: float) -> str:
    return simulate(seed, seconds).violation


SIMULATORS = {
    "core": Simulator("tests.simulation.core_simulator", 600, _timed),
    "proof": Simulator("tests.simulation.proof_simulator", 150),
    "corruptions": Simulator("tests.simulation.corruptions", 150),
    "provisioning": Simulator("tests.simulation.provisioning", 40, _timed),
    "kv": Simulator("tests.simulation.kv", 40, _timed),
    "workers": Simulator("tests.simulation.claiming_ahead", 20, _timed),
    "guard": Simulator("tests.guard.guard_world", 2000, lambda run, seed, _: run(seed, 200) and ""),
}


def main(name: str, seconds: str, *seeds: str) -> None:
    assert Path(nefia.__file__).is_relative_to(Path.cwd()), nefia.__file__
    simulator = SIMULATORS[name]
    simulate = import_module(simulator.module).simulate
    for seed in seeds:
        signal.setitimer(signal.ITIMER_PROF, SEED_CPU_SECONDS)
        try:
            violation = simulator.violation(simulate, int(seed), float(seconds))
        except Exception as error:
            if crash := crash_in(error):
                sys.exit(" ".join(crash.split()))
            violation = f"{type(error).__name__}: {error}"
        print(" ".join(violation.split()), flush=True)
        if violation:
            break


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The stages of the two gates. They follow from the tests, so a new test needs no entry here.

Each file of `tests/trials/` and `tests/kernel/` is a stage. The three stages of `SUITE` share all
other tests by what they need. The simulators, the fuzzer and the manual's site have a stage each.
"""

import subprocess
import sys
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from attrs import frozen

from tests import ROOT
from tests.release_check.needs import environment

NODES = "nodes"
"""The gate of the tests that need nothing, or root."""
MACHINES = "machines"
"""The gate of the tests that need whole machines: Debian with systemd, containers or a kernel."""
GATES = (NODES, MACHINES)
FORMS = ("short", "normal", "full")

TRIALS = "tests/trials"
KERNEL = "tests/kernel"
PLUGIN = ("-p", "tests.release_check.plugin")

SUITE = {
    # Tests on real time mostly wait, so more of them run at once.
    "realtime": ("realtime and not alone", 3),
    "simulated": ("not realtime and not alone", 2),
    "alone": ("alone", 0),
}
"""The markers that select each stage's tests, and its number of pytest's workers."""

SEEDS = {
    "availability": (10, (60, 200, 2000)),
    "jobs": (40, (60, 200, 2000)),
    "core": (60, (4, 300, 5000)),
    "daemon": (30, (2, 60, 1000)),
    "workers": (20, (2, 60, 1000)),
    "kv": (30, (2, 60, 1000)),
    "provisioning": (60, (1, 20, 300)),
    "hostile": (10, (10, 500, 5000)),
    "hostile-member": (10, (1, 30, 500)),
    "hostile-clients": (10, (1, 30, 500)),
}
"""For each simulator, the simulated seconds of a seed, and the number of seeds in each form."""
REPLAYED = ("core", "daemon", "jobs", "kv", "hostile-member", "hostile-clients")
"""These simulators also show that a seed's run does not depend on Python's hash seed."""
FUZZED_INPUTS = (10_000, 500_000, 6_000_000)

ALSO_IN_THE_GUEST = (
    "tests/guard/test_kernel_lease.py",
    "tests/end_to_end/test_open_connections.py"
    "::test_translated_connections_survive_a_switchover_after_nat_is_turned_off",
)
"""Tests of `SUITE` that Debian's kernel repeats. `python -m tests.kernel` repeats many more."""


@frozen
class Stage:
    name: str
    gate: str
    command: tuple[str, ...]
    """A module for `python -m`, and its arguments."""
    alone: bool = False
    """No other stage may run beside it, since it needs the cores or disturbs the whole machine."""


def all_stages(form: str, seed: int) -> list[Stage]:
    """Return the stages. The longest come first, so that no core is idle at the end."""
    return [
        *_suite(seed),
        *_guests(),
        *_trials(form, seed),
        *_simulations(form, seed),
        Stage("manual", NODES, ("tools.website",)),
    ]


def named(name: str, stages: Sequence[Stage]) -> list[Stage]:
    """Return the stages of a gate, or those of a subject.

    `units` stands for `units/fencing` and its neighbours, and `portal` also for `portal_passkeys`.
    """
    return [
        stage
        for stage in stages
        if name in (stage.gate, stage.name) or stage.name.startswith((f"{name}/", f"{name}_"))
    ]


def _suite(seed: int) -> Iterator[Stage]:
    for name, (markers, workers) in SUITE.items():
        command = (
            *("pytest", *PLUGIN, "-m", markers, f"--ignore={TRIALS}", f"--ignore={KERNEL}"),
            *("--quiet", f"--numprocesses={workers}", "--dist=worksteal"),
            *("--hypothesis-profile=thorough", f"--hypothesis-seed={seed}"),
        )
        yield Stage(name, NODES, command, alone=name == "alone")


def _guests() -> Iterator[Stage]:
    for file in _files_in(KERNEL):
        yield Stage(_name_of(file, "tests"), MACHINES, ("tests.kernel", *PLUGIN, file))
    yield Stage("kernel/sample", MACHINES, ("tests.kernel", *PLUGIN, *ALSO_IN_THE_GUEST))


def _trials(form: str, seed: int) -> Iterator[Stage]:
    on_machines = _trials_marked("machines")
    alone = _trials_marked("alone")
    for file in _files_in(TRIALS):
        command = ("pytest", *PLUGIN, file, "--verbose", "-s", f"--form={form}", f"--seed={seed}")
        name = _name_of(file, TRIALS)
        if file in on_machines:
            yield Stage(name, MACHINES, (*command, *_platform_of(file, seed)), file in alone)
        else:
            yield Stage(name, NODES, command, file in alone)


def _platform_of(file: str, seed: int) -> tuple[str, ...]:
    """The older and the newer platform share the files, and the seed decides how."""
    if (zlib.crc32(file.encode()) + seed) % 2:
        return ("--debian=trixie", "--newest-compose")
    return ("--debian=bookworm",)


def _simulations(form: str, seed: int) -> Iterator[Stage]:
    size = FORMS.index(form)
    for kind, (seconds, counts) in SEEDS.items():
        replayed = (1, 4, 20)[size] if kind in REPLAYED else 0
        command = (
            *("tests.simulation.run", f"--kind={kind}", f"--seconds={seconds}"),
            *(f"--first={seed}", f"--seeds={counts[size]}", f"--hash-seeds={replayed}"),
        )
        yield Stage(f"seeds/{kind}", NODES, command)
    fuzz = ("tests.fuzz.run", f"--seed={seed}", f"--inputs={FUZZED_INPUTS[size]}")
    yield Stage("fuzz", NODES, fuzz)


def _files_in(directory: str) -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in (ROOT / directory).rglob("test_*.py"))


def _name_of(file: str, directory: str) -> str:
    """`tests/trials/units/test_fencing.py` is `units/fencing`."""
    path = Path(file).relative_to(directory)
    return str(path.with_name(path.stem.removeprefix("test_")))


def _trials_marked(marker: str) -> set[str]:
    """Return the files that have such a test. Only pytest knows what a test's fixtures imply."""
    argv = (sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", marker, TRIALS)
    listed = subprocess.run(argv, cwd=ROOT, env=environment(), capture_output=True, text=True)
    if listed.returncode:
        sys.exit(f"pytest cannot list the trials:\n{listed.stdout}{listed.stderr}")
    return {line.partition("::")[0] for line in listed.stdout.splitlines() if "::" in line}

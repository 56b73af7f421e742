"""Measure what the quick commands cost, beside the bare imports that they cannot avoid.

    python -m benchmarks.commands [--before COMMIT] [--rounds 21] [--instructions]

The commands of the working tree and of the commit take turns, on this command's Python, and ask a
follower of three real daemons. They find it through a nefia.yaml, once without and once with a
`state_dir`. The cost is the median CPU time of the command's process. With `--instructions` it is
what valgrind counts instead, which a busy machine does not change but which leaves out the kernel
and takes minutes.
"""

import argparse
import os
import re
import resource
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path

from tests import ROOT
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.releases import RELEASES
from tests.releases.installed import export

BARE = "import gc; gc.disable(); import click, json, msgspec, pathlib, socket; gc.freeze()"
ENTRY_POINT = "from nefia.cli import main; main()"
COMMANDS = ("cluster status", "cluster members", "queue push 1", "kv get key")
COMMAND_SECONDS = 120

Measure = Callable[[Sequence[str], Path, dict[str, str]], float]


def run(argv: Sequence[str], tree: Path, environment: dict[str, str]) -> str:
    """Return the standard error of a program that must succeed."""
    done = subprocess.run(
        argv, cwd=tree, env=environment, capture_output=True, text=True, timeout=COMMAND_SECONDS
    )
    if done.returncode:
        sys.exit(f"{' '.join(argv)} has failed in {tree}:\n{done.stderr}")
    return done.stderr


def cpu_ms(argv: Sequence[str], tree: Path, environment: dict[str, str]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run(argv, tree, environment)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime)


def million_instructions(argv: Sequence[str], tree: Path, environment: dict[str, str]) -> float:
    counting = (
        "valgrind",
        "--tool=cachegrind",
        "--cache-sim=no",
        "--cachegrind-out-file=/dev/null",
    )
    [count] = re.findall(r"I +refs: +([\d,]+)", run([*counting, *argv], tree, environment))
    return int(count.replace(",", "")) / 1e6


def environments(directory: Path, daemon: Daemon) -> dict[str, dict[str, str]]:
    """Return the variables of a client, by what its nefia.yaml has."""
    services = "services:\n  - name: app\n    kind: command\n    run: [sleep, infinity]\n"
    without, with_key = directory / "without.yaml", directory / "with.yaml"
    without.write_text(services)
    with_key.write_text(f"state_dir: {daemon.state_dir}\n{services}")
    shared = {"PATH": os.environ["PATH"], "PYTHONHASHSEED": "0", "XDG_STATE_HOME": str(directory)}
    (directory / "nefia").symlink_to(daemon.state_dir)
    return {
        "no state_dir": shared | {"NEFIA_CONFIG": str(without)},
        "a state_dir": shared | {"NEFIA_CONFIG": str(with_key)},
    }


def program(code: str, *words: str) -> list[str]:
    """Root's default state directory is the system's, so each command poses as another user."""
    return [sys.executable, "-c", f"import os; os.geteuid = lambda: 1; {code}", *words]


def compare(directory: Path, daemon: Daemon, before: Path, measure: Measure, rounds: int) -> None:
    by_file = environments(directory, daemon)
    bare = []
    costs = defaultdict(list)
    for _ in range(rounds):
        bare.append(measure(program(BARE), ROOT, by_file["no state_dir"]))
        for file, environment in by_file.items():
            for command in COMMANDS:
                for tree in (ROOT, before):
                    if (tree / "nefia/cli/kv.py").exists() or not command.startswith("kv"):
                        argv = program(ENTRY_POINT, *command.split())
                        costs[file, command, tree].append(measure(argv, tree, environment))

    unit = statistics.median(bare)
    print(f"The bare imports cost {unit:.0f} ({measure.__name__.replace('_', ' ')}).\n")
    print("| nefia.yaml has | command | cost | times the bare imports | times before |")
    print("|---|---|---|---|---|")
    for file in by_file:
        for command in COMMANDS:
            now = statistics.median(costs[file, command, ROOT])
            then = costs[file, command, before]
            ratio = f"{now / statistics.median(then):.2f}" if then else "-"
            print(f"| {file} | {command} | {now:.0f} | {now / unit:.2f} | {ratio} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--before", default=RELEASES[-1], metavar="COMMIT")
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--instructions", action="store_true", help="needs valgrind")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nefia-") as name:
        directory = Path(name)
        before = export(options.before, directory / "before")
        for tree in (ROOT, before):
            subprocess.run([sys.executable, "-m", "compileall", "-q", tree / "nefia"], check=True)
        with new_cluster(directory, raft=PATIENT) as cluster:
            leader = cluster.form().wait_leader()
            leader.ok("kv", "put", "key", "value")
            follower = next(each for each in cluster.daemons if each is not leader)
            if options.instructions:
                compare(directory, follower, before, million_instructions, rounds=1)
            else:
                compare(directory, follower, before, cpu_ms, options.rounds)


if __name__ == "__main__":
    main()

"""The oldest and the newest supported Python agree on every entry.

    python -m tests.trials.mixed_pythons 3.11 3.14

| trial    | what it shows                                                                       |
|----------|-------------------------------------------------------------------------------------|
| entries  | Both apply the same random commands, with equal refusals, outcomes and digests.      |
| daemons  | A cluster of both gives the same answers whoever leads, and ends with equal digests. |
| recovery | A node of 0.5.0 that an emoji has stopped follows again once nefia is upgraded.      |
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from nefia.base.errors import InvalidArgument, TooLarge
from tests import ROOT
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.release_check.not_tested import not_tested
from tests.release_check.other_python import LOCKED, UV, find
from tests.state.any_python import NEW_CHARACTERS, UnicodeChoices, stories
from tests.waiting import until

STOPPED_BY_AN_EMOJI = "7d08af8"
PUSHES = 300


def environment(python, source, directory):
    """Install `source` for this Python, and return the environment's own Python."""
    subprocess.run([*UV, "venv", "--python", python, directory], check=True)
    install = (*UV, "pip", "install", "--python", directory, *LOCKED)
    subprocess.run([*install, source], check=True)
    return f"{directory}/bin/python"


class Node(Daemon):
    python = sys.executable

    def argv(self, *arguments):
        without_the_checkout = ("env", "-u", "PYTHONPATH", "PYTHONSAFEPATH=1")
        return [*without_the_checkout, self.python, *super().argv(*arguments)[1:]]


def entries(pythons, seeds):
    encoded = stories(seeds)
    program = ("-m", "tests.state.any_python")
    old, new = (
        subprocess.check_output([python, *program], input=encoded, cwd=ROOT).decode().splitlines()
        for python in pythons
    )
    differences = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
    assert not differences, f"{len(differences)} entries differ, first {differences[0]}"
    print(f"entries: equal on both: {dict(Counter(line.split()[0] for line in old))}")


def answers(leader, seed):
    """Send the same requests under any leader, and return how each was refused, or ""."""
    choices = UnicodeChoices(seed)
    said = []
    for _ in range(PUSHES):
        field = choices.of(("key", "queue", "host"))
        try:
            leader.call("queue_push", payload=choices.text(), **{field: choices.text()})
            said.append("")
        except (InvalidArgument, TooLarge) as error:
            said.append(error.message)
    return said


def daemons(pythons, seed, directory):
    with new_cluster(directory, raft=PATIENT, of=Node) as cluster:
        old, new, third = cluster.daemons
        old.python, new.python = pythons
        third.python = old.python
        cluster.form()
        said = []
        for leader in (old, new):
            cluster.lead_with(leader)
            cluster.wait_healthy()
            said.append(answers(leader, seed))
        assert said[0] == said[1]
        cluster.wait_equal()
        third.call("snapshot")
        third.kill()
        third.python = new.python
        third.start()
        cluster.wait_equal()
    print(f"daemons: both leaders accepted the same {said[0].count('')} of {PUSHES} pushes")


def recovery(released, upgraded, directory):
    """The old Python's node is stopped by an entry, and then by a snapshot with that entry."""
    with new_cluster(directory, raft=PATIENT | {"trailing_logs": 5}, of=Node) as cluster:
        leader, second, stopped = cluster.daemons
        stopped.python, leader.python = released
        second.python = leader.python
        cluster.form().lead_with(leader)
        leader.call("queue_push", payload=0, key=NEW_CHARACTERS[0])
        until(lambda: "printable" in stopped.log_text, "the release refuses the entry")
        for number in range(20):
            leader.call("queue_push", payload=number)
        leader.call("snapshot")
        assert all_tasks(stopped) == []
        stopped.stop()
        stopped.python = upgraded
        stopped.start()
        cluster.wait_equal()
        assert all_tasks(stopped)[0]["key"] == NEW_CHARACTERS[0]
    print("recovery: the stopped node follows again after the upgrade alone")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.trials.mixed_pythons")
    parser.add_argument("versions", nargs=2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--stories", type=int, default=300)
    options = parser.parse_args()
    found = {version: find(version) for version in options.versions}
    if not all(found.values()):
        return not_tested(f"needs Python {' and '.join(found)}, on the PATH or in pyenv")
    with tempfile.TemporaryDirectory(prefix="nefia-") as name:
        directory = Path(name)
        source = directory / "source"
        source.mkdir()
        archive = subprocess.check_output(["git", "archive", STOPPED_BY_AN_EMOJI], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        today = [environment(python, ROOT, directory / each) for each, python in found.items()]
        released = [
            environment(python, source, directory / f"released-{each}")
            for each, python in found.items()
        ]
        entries(today, range(options.seed, options.seed + options.stories))
        daemons(today, options.seed, directory / "daemons")
        recovery(released, today[0], directory / "recovery")
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""The oldest and the newest supported Python agree on every entry."""

from __future__ import annotations

import subprocess
import sys

import pytest

from nefia.base.errors import InvalidArgument, TooLarge
from tests import ROOT
from tests.lab import faults
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.release_check.other_python import LOCKED, UV, find
from tests.state.any_python import UnicodeChoices, stories

VERSIONS = ("3.11", "3.15")
PUSHES = 300


def environment(version, source, directory):
    """Install `source` for this Python, and return the environment's own Python."""
    if not (python := find(version)):
        pytest.skip(f"needs python{version}, on the PATH or in pyenv")
    subprocess.run([*UV, "venv", "--python", python, directory], check=True)
    install = (*UV, "pip", "install", "--python", directory, *LOCKED)
    subprocess.run([*install, source], check=True)
    return f"{directory}/bin/python"


@pytest.fixture(scope="module")
def pythons(tmp_path_factory):
    return [environment(each, ROOT, tmp_path_factory.mktemp(each)) for each in VERSIONS]


class OnAnyPython(Daemon):
    python = sys.executable

    def argv(self, *arguments):
        without_the_checkout = ("env", "-u", "PYTHONPATH", "PYTHONSAFEPATH=1")
        return [*without_the_checkout, self.python, *super().argv(*arguments)[1:]]


def test_random_commands_have_equal_refusals_outcomes_and_digests(pythons, sized, pytestconfig):
    first = pytestconfig.option.seed
    encoded = stories(range(first, first + sized(20, 300, 3000)))
    program = ("-m", "tests.state.any_python")
    old, new = (
        subprocess.check_output([python, *program], input=encoded, cwd=ROOT).decode().splitlines()
        for python in pythons
    )
    differences = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
    assert not differences, f"{len(differences)} entries differ, first {differences[0]}"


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


def test_a_mixed_cluster_gives_the_same_answers_whoever_leads(pythons, workdir, pytestconfig):
    with new_cluster(workdir, raft=PATIENT, of=OnAnyPython) as cluster:
        old, new, third = cluster.daemons
        old.python, new.python = pythons
        third.python = old.python
        cluster.form()
        said = []
        for leader in (old, new):
            cluster.lead_with(leader)
            cluster.wait_healthy()
            said.append(answers(leader, pytestconfig.option.seed))
        assert said[0] == said[1]
        cluster.wait_equal()
        third.call("snapshot")
        with faults.kill(third):
            third.python = new.python
        cluster.wait_equal()

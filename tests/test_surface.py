"""Nothing that the last release has made public is lost by accident (docs/reference/stability.md).

`fixtures/surface/RELEASE/` was written by `tools/surface.py` from that release's own code, and is
never written again. If a test here fails, restore what was lost, or accept a deliberate break in
`accepted_removals.txt`.
"""

import hashlib
import re
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

import nefia
from tests import ROOT
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.manual.pages import blocks, commands, misuse
from tests.releases import RELEASES
from tools import surface

pytestmark = pytest.mark.smoke

FIXTURES = ROOT / "fixtures" / "surface"
RELEASE = FIXTURES / RELEASES[-1]
DIGEST = "84cc4e9f3a2a99bdba7a9ac847d63ee348bbebb10112ebfd59f116aec08caf46"
"""The SHA-256 of that release's files."""
PROMISED = set((RELEASE / "surface.txt").read_text().splitlines())

ACCEPTED_REMOVALS = {
    line
    for line in (ROOT / "tests" / "accepted_removals.txt").read_text().splitlines()
    if line and not line.startswith("#")
}


def lost(promised, today):
    """Return the promises that are broken. Requiring less than before breaks none."""
    required = dict(line.split(" requires ") for line in today if " requires " in line)

    def requires_less(line):
        subject, _, names = line.partition(" requires ")
        allowed = {*names.split(), "nothing"}
        return bool(names) and subject in required and {*required[subject].split()} <= allowed

    return sorted(line for line in promised - today if not requires_less(line))


@pytest.fixture(scope="module")
def today():
    """Today's surface. The release says which paths and names are public, not today's documents."""
    names = (line for line in PROMISED if line.startswith(("variable ", "event ")))
    found = {*surface.declared(), *surface.answers(), *surface.named_in_source(names)}
    for line in PROMISED - found:
        if re.fullmatch(r"python [\w.]+", line):
            with suppress(ImportError, AttributeError):
                found.update(surface.module_paths([line.removeprefix("python ")]))
    return found


@pytest.mark.end_to_end
def test_nothing_of_the_last_release_is_lost(today):
    promised = PROMISED - ACCEPTED_REMOVALS
    assert lost(promised, today) == []


@pytest.mark.end_to_end
def test_each_accepted_removal_was_promised_and_is_gone(today):
    assert sorted(ACCEPTED_REMOVALS - set(lost(PROMISED, today))) == []


@pytest.mark.end_to_end
def test_a_remark_of_the_status_counts_the_voters():
    service = {"name": "nothing", "kind": "hook", "on_promote": ["true"], "on_demote": ["true"]}
    with (
        tempfile.TemporaryDirectory(prefix="nefia-", ignore_cleanup_errors=True) as directory,
        new_cluster(Path(directory), 1, raft=PATIENT) as cluster,
    ):
        cluster.daemons[0].configure(services=[service])
        remarks = cluster.form().wait_leader().status()["remarks"]
    assert {each["code"]: each["data"] for each in remarks}["too_few_voters"] == {"voters": 1}


def test_a_loss_and_a_new_requirement_are_noticed():
    promised = {"action a", "action a takes x", "action a requires x y"}
    assert lost(promised, {"action a", "action a takes x", "action a requires nothing"}) == []
    assert lost(promised, {"action a", "action a requires x y z"}) == [
        "action a requires x y",
        "action a takes x",
    ]


def test_the_listing_is_as_it_was_written():
    content = b"".join(map(Path.read_bytes, sorted(RELEASE.iterdir())))
    assert hashlib.sha256(content).hexdigest() == DIGEST


def test_the_documented_commands_are_accepted():
    examples = blocks(f"fixtures/surface/{RELEASE.name}/examples.txt")
    shown = [command for block in examples for command, _ in commands(block)]
    ours = [command for command in shown if "nefia " in command and not command.startswith("npx ")]
    assert len(ours) > 50
    assert {command: misuse(command) for command in ours if misuse(command)} == {}


def test_the_public_names_are_declared_alike_everywhere():
    assert [getattr(nefia, name).__name__ for name in nefia.__all__] == nefia.__all__
    page = (ROOT / "docs/reference/stability.md").read_text()
    assert [name for name in nefia.__all__ if f"`{name}`" not in page] == []


def test_a_worker_imports_nothing_of_the_daemon():
    program = "import sys, nefia; nefia.Worker, nefia.errors.NotLeader; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"trio", "attrs", "structlog", "nefia.state"}.isdisjoint(loaded)

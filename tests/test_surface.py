"""Nothing that a release has made public is lost by accident (docs/reference/stability.md).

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
from tools import surface

pytestmark = pytest.mark.smoke

FIXTURES = ROOT / "fixtures" / "surface"
DIGESTS = {
    "e82f0cb": "3cfdaeed909ea22662d099fa31af8ae222781dc776f4662c909981cd3b124edf",
    "c22b662": "2793018ee14401b2edcb7aeceb9c64cf63fb743c93abcb8b2b9e9252121d2319",
    "6a9db37": "94a59393672151087d507f8462492ce5cf4389d0cb45f4512933c7b7a28002dd",
    "83fbd0e": "1146332bae872914bcb0bf3bb2c9af2f9d90e73aa7ecd4c3b0a0e1c982f75a23",
    "bda0c91": "274202e0109e7ec20d69d0af92e85dbd792cd439e8c8387169e8819f95aae8b7",
    "7d08af8": "e8d70feccd9c602bf11879255a4c55679d61fac43f33dcdfbc7e6820e39d444c",
    "fbd323d": "cd45b7fe63baa4224629275b3f4b25b769571c6bef1962326c1362ada57126a9",
    "03be83a": "5d4a554c79e24fa5368a0cc6e6051cc1e69a43603a4ffc1e962de7fee4bebdc9",
    "1c2f50d": "c712f68f7a1bc62c1ffe5d87089343a9eef3133826241cd608c007cfc437b34e",
    "d02d434": "c5b9f4817649428937554bae5c9365e9f1c606115252a0e845381e62afe6923e",
}
"""The releases, the oldest first, each with the SHA-256 of its files."""

ACCEPTED_REMOVALS = {
    line
    for line in (ROOT / "tests" / "accepted_removals.txt").read_text().splitlines()
    if line and not line.startswith("#")
}


def listing(release):
    return set((FIXTURES / release / "surface.txt").read_text().splitlines())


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
    """Today's surface. The releases say which paths and names are public, not today's documents."""
    promised = set().union(*map(listing, DIGESTS))
    names = (line for line in promised if line.startswith(("variable ", "event ")))
    found = {*surface.declared(), *surface.answers(), *surface.named_in_source(names)}
    for line in promised - found:
        if re.fullmatch(r"python [\w.]+", line):
            with suppress(ImportError, AttributeError):
                found.update(surface.module_paths([line.removeprefix("python ")]))
    return found


@pytest.mark.end_to_end
def test_nothing_of_any_release_is_lost(today):
    promised = set().union(*map(listing, DIGESTS)) - ACCEPTED_REMOVALS
    assert lost(promised, today) == []


@pytest.mark.end_to_end
def test_each_accepted_removal_was_promised_and_is_gone(today):
    promised = set().union(*map(listing, DIGESTS))
    assert sorted(ACCEPTED_REMOVALS - set(lost(promised, today))) == []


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


def test_the_listings_are_as_they_were_written():
    digests = {
        release.name: hashlib.sha256(
            b"".join(map(Path.read_bytes, sorted(release.iterdir())))
        ).hexdigest()
        for release in FIXTURES.iterdir()
    }
    assert digests == DIGESTS


@pytest.mark.parametrize("release", DIGESTS)
def test_the_documented_commands_are_accepted(release):
    examples = blocks(f"fixtures/surface/{release}/examples.txt")
    shown = [command for block in examples for command, _ in commands(block)]
    ours = [command for command in shown if "nefia " in command and not command.startswith("npx ")]
    assert len(ours) > 50
    assert {command: misuse(command) for command in ours if misuse(command)} == {}


def test_the_public_names_are_declared_alike_everywhere():
    stub = (ROOT / "nefia" / "__init__.pyi").read_text()
    typed = re.findall(r"(?m)^from nefia\.\S+ import \w+ as (\w+)", stub)
    assert sorted(typed) == nefia.__all__
    assert [name for name in dir(nefia) if name[0] != "_"] == sorted([*typed, "errors", "logs"])
    assert [getattr(nefia, name).__name__ for name in nefia.__all__] == nefia.__all__
    page = (ROOT / "docs/reference/stability.md").read_text()
    assert [name for name in nefia.__all__ if f"`{name}`" not in page] == []


def test_a_worker_imports_nothing_of_the_daemon():
    program = "import sys, nefia; nefia.Worker, nefia.errors.NotLeader; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"trio", "attrs", "structlog", "nefia.state"}.isdisjoint(loaded)

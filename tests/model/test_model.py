"""The model fits its page and the code, and its runner can fail. The searches are in `run`."""

import re
import shutil
from pkgutil import resolve_name

import pytest

from tests import ROOT
from tests.model import run, spin
from tests.model.configurations import CONFIGURATIONS, FEATURES, SOURCES, names_given_to
from tests.model.spin import Result, Verdict

pytestmark = pytest.mark.slow

PAGE = (ROOT / "contributing/model.md").read_text()
ACTION_ROWS = re.findall(r"(?m)^\| (`.*`) \|.*\| (`nefia\..*`) \|$", PAGE)
MODEL = {path.stem: path.read_text() for path in SOURCES}
COMPLETE = "Full statespace search for:\nState-vector 108 byte, depth reached 9, errors: 0\n"


def quoted(column: int) -> set[str]:
    return {name for row in ACTION_ROWS for name in re.findall(r"`([\w.:]+)", row[column])}


def test_the_page_has_every_action_and_configuration():
    choices = MODEL["tenure"].partition("proctype node()")[2].partition("fi;")[0]
    assert quoted(0) == set(re.findall(r"\b([a-z_]+)\(", choices))
    assert re.findall(r"(?m)^\| `([\w-]+)` \| \d", PAGE) == list(CONFIGURATIONS)


@pytest.mark.parametrize("name", sorted(quoted(1)))
def test_the_code_of_an_action_exists(name):
    assert resolve_name(name)


def test_every_rule_goal_and_feature_is_checked():
    every = CONFIGURATIONS.values()
    assert {rule for each in every for rule in each.rules} == set(names_given_to("RULE"))
    assert {goal for each in every for goal in each.goals} == set(names_given_to("reach"))
    assert {feature for each in every for feature in each.features} == set(FEATURES)
    assert all(each.rules and "successor_serves" in each.goals for each in every)


def test_sorting_the_nodes_moves_all_of_their_state():
    lasting = MODEL["state"].partition("/* Temporaries")[0]
    swapped = re.findall(r"(?<!#define )SWAP(?:_IN)?\((\w+)\)", MODEL["reduction"])
    assert set(re.findall(r"(?m)^byte (\w+)", lasting)) - {"entry"} == set(swapped)


@pytest.mark.parametrize(
    ("output", "verdict"),
    [
        (COMPLETE, Verdict.SAFE),
        ("", Verdict.INCOMPLETE),
        (f"Warning: Search not completed\n{COMPLETE}", Verdict.INCOMPLETE),
        (f"pan: reached -DMEMLIM bound\n{COMPLETE}", Verdict.INCOMPLETE),
        (COMPLETE.replace("Full", "Bit"), Verdict.INCOMPLETE),
        ("pan:1: assertion violated - invalid array index", Verdict.INCOMPLETE),
        ("pan:1: assertion violated (owners<=1) (at depth 21)", Verdict.TWO_OWNERS),
    ],
)
def test_the_verifiers_output_is_judged(output, verdict):
    assert spin.verdict_of(output) is verdict


@pytest.mark.release
@pytest.mark.skipif(not all(map(shutil.which, spin.PROGRAMS)), reason="needs spin and gcc")
def test_a_search_that_is_cut_off_fails(monkeypatch, capsys):
    monkeypatch.setattr(spin, "MAX_DEPTH", 5)
    assert run.main(["services:successor_serves"]) == 1
    assert Verdict.INCOMPLETE.value in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("late:safety", Verdict.SAFE),
        ("late:successor_serves", Verdict.REACHED),
        ("late:without:old_terms_are_refused", Verdict.TWO_OWNERS),
    ],
)
@pytest.mark.parametrize("found", Verdict)
def test_only_the_expected_verdict_passes(monkeypatch, name, expected, found):
    monkeypatch.setattr(run, "PROGRAMS", ())
    monkeypatch.setattr(run, "search", lambda *_, **__: Result(found, 1, ""))
    assert run.main([name]) == (0 if found is expected else 1)


def test_missing_programs_are_named(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert run.main([]) == 77
    assert "spin and gcc" in capsys.readouterr().err


def test_an_unknown_name_is_refused(capsys):
    with pytest.raises(SystemExit, match="2"):
        run.main(["late", "early"])
    assert "early is no configuration" in capsys.readouterr().err

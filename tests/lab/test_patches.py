"""The patches of the trials still fit the source, which they would show only at a release."""

import ast
from importlib import import_module

import pytest

from tests import ROOT
from tests.lab.patched import planted


def patches_in(path):
    calls = (each for each in ast.walk(ast.parse(path.read_text())) if isinstance(each, ast.Call))
    return [each for each in calls if ast.unparse(each.func) == "Patch"]


FILES = sorted(each for each in ROOT.glob("tests/trials/**/*.py") if "Patch(" in each.read_text())


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_each_patch_of_a_trial_applies(path):
    module = import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    for call in patches_in(path):
        patch = eval(ast.unparse(call), vars(module))
        root = ROOT / "packaging" if patch.file.endswith(".service") else ROOT
        assert planted(patch, root) != (root / patch.file).read_text()

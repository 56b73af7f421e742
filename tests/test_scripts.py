"""CI runs no trial or benchmark, so a rename in the source could break one unnoticed."""

from importlib import import_module

import pytest

from tests import ROOT

SCRIPTS = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for directory in ("tests/trials", "benchmarks", "tools")
    for path in sorted((ROOT / directory).rglob("[!_]*.py"))
    if not path.name.startswith(("test_", "conftest"))
]


@pytest.mark.parametrize("script", SCRIPTS)
def test_the_script_can_be_imported(script):
    try:
        import_module(script)
    except ModuleNotFoundError as error:
        if error.name not in ("pysyncobj", "playwright", "zxingcpp", "PIL"):
            raise
        pytest.skip(f"needs {error.name}, which its nox session or the group bench installs")

"""The pages show each file of docs/examples/ as it is, so a test of a page also runs the file."""

import pytest

from tests import ROOT
from tests.manual.contents import MANUAL
from tests.manual.pages import blocks

EXAMPLES = ROOT / "docs/examples"
SHOWN_WHOLE = ("django", "dumps", "litestream", "patroni")
SHOWN_OF_FASTAPI = ("build.sh", "nginx.conf", "services.yaml", "src/receipts.py", "src/shop.py")
"""The page leaves out the list of requirements, and Alembic's files."""


@pytest.mark.parametrize("recipe", SHOWN_WHOLE)
def test_a_page_shows_each_file_of_a_recipe(recipe):
    shown = {block.text for page in MANUAL for block in blocks(page)}
    files = sorted((EXAMPLES / recipe).iterdir())
    assert files
    assert [file.name for file in files if file.read_text() not in shown] == []


@pytest.mark.parametrize("name", SHOWN_OF_FASTAPI)
def test_the_fastapi_page_shows_the_file_that_its_trial_runs(name):
    shown = {block.text for block in blocks("docs/guides/fastapi.md")}
    assert (EXAMPLES / "fastapi" / name).read_text() in shown

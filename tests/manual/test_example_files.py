"""The pages show each file of docs/examples/ as it is, so a test of a page also runs the file."""

import pytest

from tests import ROOT
from tests.manual.contents import MANUAL
from tests.manual.pages import blocks

EXAMPLES = ROOT / "docs/examples"
SHOWN_WHOLE = ("django", "dumps", "litestream", "patroni")


@pytest.mark.parametrize("recipe", SHOWN_WHOLE)
def test_a_page_shows_each_file_of_a_recipe(recipe):
    shown = {block.text for page in MANUAL for block in blocks(page)}
    files = sorted((EXAMPLES / recipe).iterdir())
    assert files
    assert [file.name for file in files if file.read_text() not in shown] == []

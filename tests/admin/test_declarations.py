"""The declarations of the actions, and what is derived from them."""

import pytest

from nefia.admin.actions.table import ACTIONS
from tools import admin_api
from tools.declarations import doc_of, field_doc, fields_of


@pytest.mark.parametrize("name", ACTIONS)
def test_every_action_and_parameter_is_described(name):
    declared = ACTIONS[name].declared
    assert doc_of(declared)
    assert [each.name for each in fields_of(declared) if not field_doc(declared, each)] == []


def test_the_reference_is_current():
    stale = [path.name for path, text in admin_api.pages().items() if path.read_text() != text]
    assert stale == [], "run python -m tools.admin_api"

"""A character that is newer than a member's Python stops no member."""

import pytest
from attrs import evolve

from nefia.base.errors import InvalidArgument
from nefia.base.feature_levels import FIXED_CHARACTERS_LEVEL
from tests.node.cluster import SETTINGS

UNASSIGNED = "\U00050000"
"""To every Python this is what a new emoji is to an old one."""


async def test_all_members_apply_such_a_character(cluster):
    pushed = await cluster.ask("n1", "queue_push", payload=0, key=UNASSIGNED)
    await cluster.until(cluster.is_calm)
    for name in ("n2", "n3"):
        held = await cluster.ask(name, "queue_get", id=pushed["task"]["id"], consistency="local")
        assert held["task"]["key"] == UNASSIGNED


async def test_it_is_not_proposed_while_a_member_would_refuse_the_entry(nodes):
    nodes.settings = evolve(SETTINGS, features=FIXED_CHARACTERS_LEVEL - 1)
    await nodes.form("n1", "n2", "n3")
    with pytest.raises(InvalidArgument, match="printable"):
        await nodes.ask("n1", "queue_push", payload=0, key=UNASSIGNED)
    # Free text has never been restricted.
    await nodes.ask("n1", "session_open", host="web-1", cwd=f"/{UNASSIGNED}")

"""A character that is newer than a member's Python stops no member."""

UNASSIGNED = "\U00050000"
"""To every Python this is what a new emoji is to an old one."""


async def test_all_members_apply_such_a_character(cluster):
    pushed = await cluster.ask("n1", "queue_push", payload=0, key=UNASSIGNED)
    await cluster.until(cluster.is_calm)
    for name in ("n2", "n3"):
        held = await cluster.ask(name, "queue_get", id=pushed["task"]["id"], consistency="local")
        assert held["task"]["key"] == UNASSIGNED

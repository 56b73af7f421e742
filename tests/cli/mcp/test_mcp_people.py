"""An agent lists, renames and deletes people. Their names are somebody else's text."""

import pytest

from nefia.cli.framework import Setup
from nefia.cli.mcp.server import build
from tests.cli.fake_daemon import FakeDaemon
from tests.hub.commands.answers import DETAIL


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("tool", "arguments"),
    [("rename", {"who": "Robert", "name": "Bob"}), ("delete", {"who": "Bob"})],
)
async def test_a_change_of_a_person_reaches_the_daemon(tmp_path, tool, arguments):
    setup = Setup()
    setup.state_dir = str(tmp_path)
    with FakeDaemon(tmp_path, **{f"person_{tool}": DETAIL}) as daemon:
        server = build(setup, read_only=False, names="dotted")
        result = await server.call_tool(f"nefia.person.{tool}", arguments)
    asked = daemon.requests[-1].params
    assert {name: getattr(asked, name) for name in arguments} == arguments
    assert "name" not in result.structured_content["person"]
    assert result.structured_content["person"]["untrusted"]["name"] == "Bob"


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("options", "person", "is_added"),
    [
        ({"read_only": False, "adds_devices": True}, "abcdefgh", True),
        ({"read_only": False, "adds_devices": True}, "", False),
        ({"read_only": False}, "abcdefgh", False),
        ({"read_only": True, "adds_devices": True}, "abcdefgh", False),
    ],
)
async def test_a_device_is_added_only_by_leave_and_for_a_person(
    tmp_path, options, person, is_added
):
    setup = Setup()
    setup.state_dir = str(tmp_path)
    arguments = {"name": "laptop", "public_key": "A" * 43 + "=", "person": person}
    with FakeDaemon(tmp_path, tunnel_add={"peer": {"owner": "Bob"}, "changed": True}) as daemon:
        server = build(setup, names="dotted", **options)
        result = await server.call_tool("nefia.tunnel.add", arguments)
    assert result.is_error != is_added
    assert [each.params.person for each in daemon.requests] == ([person] if is_added else [])
    if is_added:
        assert result.structured_content["peer"]["untrusted"]["owner"] == "Bob"

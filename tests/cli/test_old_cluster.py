"""During an upgrade the leader may refuse no loss, so the command line and MCP apply its rules."""

import pytest
from mcp.client import Client

from nefia.cli.framework import Setup
from nefia.cli.mcp.server import build
from tests.cli.fake_daemon import FakeDaemon, run, sent

OLD = {"cluster_id": "c", "feature_level": 11, "certificate_expires_at": "2030-01-01T00:00:00Z"}
HOLDER = {"id": "node-2", "report": {"signs_for": "ca"}}
OTHER = {"id": "node-1", "report": {}}
STAFF = [{"group": "staff", "peers": 9, "rules": []}]
OPEN = {"service": "wg0", "default": None, "groups": STAFF, "policy": {"default": "unrestricted"}}
CLOSED = OPEN | {"default": "none"}
ANSWERS = {
    "status": OLD,
    "certificate_survey": {"members": [OTHER, HOLDER]},
    "remove_peer": {"changed": True},
    "tunnel_access": OPEN,
    "tunnel_access_allow": {"access": CLOSED},
    "tunnel_access_default": {"access": CLOSED},
    "tunnel_access_off": {"access": OPEN},
    "tunnel_dns": {"dns": {}, "devices": 9, "files": 8},
    "tunnel_dns_off": {},
    "person_show": {"person": {"state": "active"}, "invitations": ["laptop"]},
    "person_delete": {},
}


def changes(daemon, action):
    requests = [sent(each) for each in daemon.requests if each.action == action]
    return [each for each in requests if not each.get("dry_run")]


@pytest.mark.parametrize(
    ("command", "action", "answers"),
    [
        ("cluster remove-peer node-2", "remove_peer", {}),
        ("tunnel access allow guests hub", "tunnel_access_allow", {}),
        ("tunnel access default none", "tunnel_access_default", {}),
        ("tunnel access off", "tunnel_access_off", {"tunnel_access": CLOSED}),
        ("tunnel dns off", "tunnel_dns_off", {}),
        ("person delete Gina", "person_delete", {}),
    ],
)
def test_a_command_needs_yes_and_sends_no_accept(tmp_path, command, action, answers):
    with FakeDaemon(tmp_path, **ANSWERS | answers) as daemon:
        assert "loss_not_accepted" in run(*command.split()).stderr
        assert changes(daemon, action) == []
        run(*command.split(), "--yes")
    [change] = changes(daemon, action)
    assert "accept" not in change


@pytest.mark.parametrize(
    ("members", "option"),
    [
        ([OTHER, HOLDER | {"report": None}], "--force"),
        ([OTHER, HOLDER], "--revoke"),
        ([OTHER | {"report": HOLDER["report"]}, HOLDER], "--force"),
    ],
    ids=["dead", "stolen", "with a copy of the key"],
)
def test_a_removal_that_can_save_no_key_needs_no_yes(tmp_path, members, option):
    with FakeDaemon(tmp_path, **ANSWERS | {"certificate_survey": {"members": members}}) as daemon:
        run("cluster", "remove-peer", "node-2", option)
    assert len(changes(daemon, "remove_peer")) == 1


def test_at_the_new_level_only_the_leader_judges(tmp_path):
    with FakeDaemon(tmp_path, **ANSWERS | {"status": OLD | {"feature_level": 12}}) as daemon:
        assert run("cluster", "remove-peer", "node-2").exit_code == 0
    assert [each.action for each in daemon.requests] == ["status", "remove_peer"]


@pytest.mark.release
async def test_an_agent_has_to_accept_the_loss_too(tmp_path):
    setup = Setup()
    setup.socket = tmp_path / "admin.sock"
    removal = {"id": "node-2", "force": True}
    with FakeDaemon(tmp_path, **ANSWERS) as daemon:
        async with Client(build(setup, read_only=False, names="dotted")) as client:
            refused = await client.call_tool("nefia.cluster.remove_peer", removal)
            assert '"accept": ["only_ca_key"]' in refused.content[0].text
            assert changes(daemon, "remove_peer") == []
            accepting = removal | {"accept": ["only_ca_key"]}
            await client.call_tool("nefia.cluster.remove_peer", accepting)
    assert changes(daemon, "remove_peer") == [removal]

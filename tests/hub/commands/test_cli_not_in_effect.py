"""A command that takes access away succeeds only if that access has ended."""

import pytest

from nefia.base.errors import EXIT_FAILED, NoLeader
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.answers import DETAIL, PEER

PENDING = {"peer": PEER, "changed": True, "in_effect": False}
COMMANDS = {
    "tunnel remove a": {"tunnel_remove": PENDING},
    "tunnel disable a": {"tunnel_disable": PENDING},
    "person suspend Bob": {"person_suspend": DETAIL},
    "person remove Bob": {"person_remove": DETAIL},
    "person set Bob --expires 1h": {"person_set": DETAIL},
    "person unassign a": {"person_assign": PENDING},
}


def hub_with(code: str) -> dict:
    remark = {"code": code, "level": "warning", "message": "Too many open files"}
    service = {"name": "wg0", "kind": "wireguard", "state": "running", "since_ms": 0}
    service |= {"term": 1, "error": None, "failures": 0, "detail": {"remarks": [remark]}}
    return {"services": [service]}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    "services",
    [hub_with("tunnel_peers_not_set"), hub_with("access_not_applied"), NoLeader("Too many")],
    ids=["wg fails", "nftables fails", "nobody can tell"],
)
def test_it_fails_if_the_device_may_still_be_admitted(tmp_path, command, services):
    with FakeDaemon(tmp_path, **COMMANDS[command], service_list=services):
        result = run(*command.split())
    assert result.exit_code == EXIT_FAILED
    assert "former rights may still hold: Too many" in result.stderr
    assert "The change was made." in result.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_a_hub_that_is_down_admits_nobody(tmp_path, command):
    with FakeDaemon(tmp_path, **COMMANDS[command], service_list={"services": []}):
        result = run(*command.split())
    assert result.exit_code == 0, result.stderr
    assert "has not applied this yet" in result.stderr

"""A tunnel's file keeps its former keys, and nothing else in it changes."""

import pytest
from attrs import evolve

from nefia.config.tunnel.hub_key import HubKeys
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from tests.state.peers import key

FIRST, SECOND, THIRD = map(key, "123")


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("setting", ["PrivateKey = {}", "\tprivatekey={} # the hub's"])
def test_two_replacements(setting, newline):
    lines = ["[Interface]", setting.format(FIRST), "[Peer]", f"PublicKey = {key('peer')}", ""]
    content = newline.join(lines).encode()
    before = parse_tunnel_file(content.decode())
    for new in (SECOND, THIRD):
        content = HubKeys.of(content).replaced_by(new).written_into(content)
    after = parse_tunnel_file(content.decode())
    assert after == evolve(before, private_key=THIRD, former_keys=(SECOND, FIRST))
    assert content.count(b"\n") == content.count(newline.encode())
    assert FIRST not in repr(after) + repr(HubKeys.of(content))

"""A peer of the file whose AllowedIPs cover the tunnel's whole network."""

import pytest

from nefia.base.errors import Conflict
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from tests.hub.actions.office import WG0
from tests.state.peers import key


@pytest.mark.parametrize("action", ["add", "invite"])
async def test_the_refusal_names_the_peer_and_the_cure(office, action):
    network = parse_tunnel_file(WG0).addresses[0].network
    laptop = f"\n# laptop\n[Peer]\nPublicKey = {key('laptop')}\nAllowedIPs = {network[9]}/{{}}\n"
    options = {"name": "anna"} | (
        {"public_key": key("anna")} if action == "add" else {"owner": "Anna"}
    )

    office.files["wg0"] = parse_tunnel_file(WG0 + laptop.format(network.prefixlen))
    with pytest.raises(Conflict, match=f"the peer .* in its file take all of {network}") as refused:
        await office.tunnel(action, **options)
    assert "with /32" in refused.value.hint

    office.files["wg0"] = parse_tunnel_file(WG0 + laptop.format(32))
    await office.tunnel(action, **options)

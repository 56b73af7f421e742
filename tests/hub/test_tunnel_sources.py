"""A hub warns of clients whose IP version has no `source`."""

import pytest
from attrs import evolve

from tests.hub.fake_tunnel import A, simulated, started, watch
from tests.hub.fake_tunnel import inner as inner
from tests.hub.hooked_link import link as link

V4, V6 = "192.0.2.10", "2001:db8::10"


@simulated
@pytest.mark.parametrize(
    ("source", "endpoint", "received", "lacking"),
    [
        (V4, "[2001:db8::7]:9", "1", "IPv6"),
        (V6, "192.0.2.7:9", "1", "IPv4"),
        (V4, "192.0.2.7:9", "1", None),
        (V4, "[::ffff:192.0.2.7]:9", "1", None),
        (V4, "[2001:db8::7]:9", "0", None),
        ((V4, V6), "[2001:db8::7]:9", "1", None),
        (None, "[2001:db8::7]:9", "1", None),
    ],
)
async def test_a_client_without_a_source_is_named(inner, link, source, endpoint, received, lacking):
    """It has no handshake, as when the hub's answer comes from the wrong address."""
    inner.config = evolve(inner.config, source=source)
    tunnel = await started(inner, link)
    link.set(A, Endpoint=endpoint, handshake="0", rx=received)
    await watch(tunnel, 1)
    said = [each.message for each in tunnel.status().remarks if "source" in each.code]
    assert [f"has no {lacking} address" in each for each in said] == [True] * bool(lacking)

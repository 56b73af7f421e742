"""Without mTLS, public addresses are refused. No test here opens a socket."""

import errno

import pytest
import trio

from nefia.net import acceptor, dialer
from nefia.net.public_addresses import PublicAddresses
from tests.net.net_driver import LANES
from tests.waiting import eventually

PUBLIC = "11.0.0.1"


def test_the_rule_refuses_nothing_else():
    assert PublicAddresses().allows(PUBLIC)
    assert not PublicAddresses(are_refused=True).allows(PUBLIC)
    assert PublicAddresses(are_refused=True).allows("10.0.0.1")


async def why_not_connected(meshes, one, two):
    await meshes.start(two, one.knows(two))
    await trio.sleep(1)
    assert one.lanes_up == 0
    return one.mesh.status()[two.name].error


async def test_a_caller_from_a_public_address_is_told_why(autojump_clock, meshes, monkeypatch):
    monkeypatch.setattr(acceptor, "remote_ip", lambda stream: PUBLIC)
    one, two = meshes.nodes("one", "two")
    two.mesh.public_addresses.are_refused = True
    said = await why_not_connected(meshes, one, two)
    assert f"{PUBLIC} is a public address, which two refuses without mTLS" in said
    two.mesh.public_addresses.are_refused = False
    await eventually(lambda: one.lanes_up == LANES)


async def test_a_public_address_is_not_dialled(autojump_clock, meshes):
    one, two = meshes.node("one"), meshes.node("two", address=f"{PUBLIC}:9700")
    one.mesh.public_addresses.are_refused = True
    assert "which one refuses without mTLS" in await why_not_connected(meshes, one, two)


async def test_nor_is_a_name_for_one_greeted(autojump_clock, meshes, monkeypatch):
    hellos = []
    monkeypatch.setattr(dialer, "remote_ip", lambda stream: PUBLIC)
    monkeypatch.setattr(acceptor, "decode", hellos.append)
    one, two = meshes.nodes("one", "two")
    one.mesh.public_addresses.are_refused = True
    assert "which one refuses without mTLS" in await why_not_connected(meshes, one, two)
    assert hellos == []


@pytest.mark.parametrize("side", [acceptor, dialer])
async def test_a_reset_connection_has_no_address_to_judge(
    autojump_clock, meshes, monkeypatch, side
):
    def reset(stream):
        raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")

    one, two = meshes.nodes("one", "two")
    with monkeypatch.context() as patch:
        patch.setattr(side, "remote_ip", reset)
        assert await why_not_connected(meshes, one, two)
    await eventually(lambda: one.lanes_up == LANES)

"""Commands that add, change and remove a tunnel's peers."""

from base64 import b64encode
from typing import Any

from msgspec.structs import astuple, replace

from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV3,
    AddTunnelPeerV4,
    RemoveTunnelPeer,
    RotateTunnelKey,
)
from nefia.state.records import Refusal, TunnelOutcome, TunnelPeer
from nefia.state.restore import PART_BYTES, decode_step, encode_step
from tests.state.old_restore import steps
from tests.state.state_driver import Driver


def v4(of: str, **fields: Any) -> AddTunnelPeerV4:
    return replace(AddTunnelPeerV4(*astuple(addition(of))), **fields)


def rotation(old: str, new: str, **fields: Any) -> RotateTunnelKey:
    return RotateTunnelKey("wg0", key(new), key(old), **fields)


def restore(driver: Driver, saved: list, level: int = 4) -> None:
    for step in steps("r", saved, 1, level):
        assert len(encode_step(step)) < 3 * PART_BYTES
        assert not isinstance(driver.do(decode_step(encode_step(step))), Refusal)


def key(name: str) -> str:
    return b64encode(name.encode().ljust(32)).decode()


def addition(of: str, **fields: Any) -> AddTunnelPeer:
    networks, reserved = ("10.0.0.0/29", "fd00::/64"), ("10.0.0.1/32", "10.0.0.3/32", "fd00::1/128")
    return replace(
        AddTunnelPeer("wg0", of, key(of), networks=networks, reserved=reserved), **fields
    )


def at_level_3(command: AddTunnelPeer) -> AddTunnelPeerV3:
    return AddTunnelPeerV3(*astuple(command))


def add(driver: Driver, of: str, **fields: Any) -> TunnelPeer:
    outcome = driver.do(addition(of, **fields))
    assert isinstance(outcome, TunnelOutcome), outcome
    return outcome.peer


def remove(driver: Driver, name: str) -> None:
    assert isinstance(driver.do(RemoveTunnelPeer("wg0", name, key(name))), TunnelOutcome)

"""What one connection is, and to which devices it belongs."""

import pytest
from msgspec.structs import replace

from nefia.hub.connections.connection import (
    ASSURED,
    CLOSE_WAIT,
    GATEWAY_LABEL,
    HUB_LABEL,
    Connection,
)
from nefia.hub.link.matches import label
from nefia.linux.netlink import packed
from tests.hub.connections.samples import DEVICES, devices, tcp

FROM_DEVICE = tcp(1, 40_000)
TO_DEVICE = Connection(FROM_DEVICE.reply, FROM_DEVICE.original, responder="a")


def test_a_connection_that_a_server_has_opened_counts_for_the_device() -> None:
    assert TO_DEVICE.device == "a"


def test_a_connection_to_a_device_ends_with_that_device() -> None:
    assert DEVICES.admit(TO_DEVICE)
    assert not devices().admit(TO_DEVICE)


def test_a_connection_to_an_address_does_not_pass_to_its_next_device() -> None:
    assert not devices().has_reassigned(TO_DEVICE)
    assert devices(b="10.77.0.1/32").has_reassigned(TO_DEVICE)


def test_an_ipv6_address_is_not_taken_for_the_ipv4_address_of_the_same_number() -> None:
    assert DEVICES.at(packed("::10.77.0.1")) == ""


@pytest.mark.parametrize(("bit", "is_ours"), [(GATEWAY_LABEL, True), (HUB_LABEL, True), (1, False)])
def test_either_label_marks_a_connection_of_a_tunnel(bit: int, is_ours: bool) -> None:
    assert replace(FROM_DEVICE, labels=label(bit)).is_labelled is is_ours


def test_a_closing_connection_does_not_hold_its_place() -> None:
    assert replace(FROM_DEVICE, status=ASSURED).holds_its_place
    assert not replace(FROM_DEVICE, status=ASSURED, tcp_state=CLOSE_WAIT).holds_its_place

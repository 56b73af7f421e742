"""Handshakes with the releases. The stage `upgrades` repeats them with the real daemons."""

import pytest
from attrs import evolve

from nefia.base.errors import NewerFormat
from nefia.net import handshake
from nefia.net.dialer import hello_to
from nefia.net.handshake import RAFT, LocalIdentity, Welcome
from nefia.state.codec import Malformed

ONE = LocalIdentity("node-1", "instance-1", "cluster", "start-1", version="0.2.0", build="abcd")
TWO = LocalIdentity("node-2", "instance-2", "cluster", "start-2")
HELLO = hello_to(TWO, RAFT, "node-1")
OLD_HELLO = evolve(HELLO, protocol_version=1)


def old_welcome(features):
    welcome = handshake.welcome_for(OLD_HELLO, ONE, None)
    return evolve(welcome, protocol_version=1, features=features)


def test_protocol_1_gets_the_welcome_that_it_can_read():
    assert handshake.check_hello(OLD_HELLO, ONE, "") is None
    assert type(handshake.welcome_for(OLD_HELLO, ONE, None)) is Welcome


def test_protocol_2_learns_version_and_build():
    welcome = handshake.decode(handshake.encode(handshake.welcome_for(HELLO, ONE, None)))
    assert handshake.program_of(welcome) == {"version": "0.2.0", "build": "abcd"}
    assert handshake.program_of(old_welcome(2)) == {"version": "0.1.0", "build": None}
    assert handshake.program_of(None) == {"version": None, "build": None}


def test_a_build_id_cannot_steer_a_terminal():
    encoded = handshake.encode(handshake.welcome_for(HELLO, ONE, None))
    with pytest.raises(Malformed, match="cannot be printed"):
        handshake.decode(encoded.replace(b"abcd", b"\x1b[2J"))


def test_a_migrated_node_refuses_a_call_from_the_first_release():
    migrated = evolve(ONE, was_format3=True)
    assert handshake.check_hello(HELLO, migrated, "") is None
    error = handshake.error_of(handshake.check_hello(OLD_HELLO, migrated, ""), "node-1:9700")
    assert isinstance(error, NewerFormat)
    assert "upgrade node-2 and keep its data directory" in error.message


def test_a_welcome_from_the_first_release_is_refused():
    assert handshake.check_welcome(old_welcome(2), HELLO) is None
    assert "upgrade node-1 and keep" in handshake.check_welcome(old_welcome(1), HELLO).message

"""The parts of `nefia tunnel test` that need no network."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.base.errors import InvalidArgument
from nefia.hub.commands.probe import _target, steps
from nefia.hub.commands.probe.report import FAILED, NOT_TESTED, OK, STEPS, Report, Step
from nefia.hub.dns.messages import Resolved, parse_answer
from nefia.hub.peers.lost_keys import new_lost_key

ANSWER = bytes.fromhex(
    "abcd 8180 0001 0002 0000 0000"
    "0161 0162 00 0001 0001"  # a.b
    "c00c 0005 0001 0000003c 0004 0163 c00e"  # is an alias of c.b
    "c021 0001 0001 0000003c 0004 0a010203"
)


def test_an_answer_is_read_past_an_alias():
    assert parse_answer(ANSWER, b"\xab\xcd", 4) == Resolved(0, ("10.1.2.3",))
    assert parse_answer(ANSWER, b"\xab\xcd", 6) == Resolved(0, ())
    assert parse_answer(ANSWER, b"\xab\xce", 4) is None


@given(st.integers(12, len(ANSWER)), st.binary(max_size=40))
def test_a_malformed_answer_keeps_its_code(length, junk):
    assert parse_answer(ANSWER[:length] + junk, b"\xab\xcd", 4).code == 0


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("10.1.0.1", ("10.1.0.1", None)),
        ("files.lan:22", ("files.lan", 22)),
        ("fd00::1", ("fd00::1", None)),
        ("[fd00::1]:443", ("fd00::1", 443)),
    ],
)
def test_a_host_may_have_a_port(text, target):
    assert _target(text) == target


@pytest.mark.parametrize(
    "text", ["a:0", "a b", "a..b", "x" * 64, "fe80::1%eth0", "https://a", "10.1.0.500"]
)
def test_what_is_no_host_is_refused(text):
    with pytest.raises(InvalidArgument):
        _target(text)


@pytest.mark.parametrize("text", ["10.1.0.1:abc", "10.1.0.1:", "fd00::1:99999"])
def test_the_example_for_a_wrong_port_is_one_that_clients_reach(text):
    with pytest.raises(InvalidArgument) as raised:
        _target(text)
    assert "192.168.1.20:443" in raised.value.hint


def test_a_report_passes_only_after_a_handshake():
    hub = Step("hub", OK, "")
    handshake = Step("handshake", OK, "")
    assert Report.of("wg0", "", [hub], "No.").result == NOT_TESTED
    assert Report.of("wg0", "", [hub, handshake], "No.").result == OK
    report = Report.of("wg0", "", [Step("mtu", FAILED, ""), Step("dns", FAILED, "")], "No.")
    assert (report.result, report.failed_step) == (FAILED, "dns")
    assert tuple(each.step for each in report.steps) == STEPS


def test_a_lost_device_fails_the_test():
    device = SimpleNamespace(name="phone", state="active", public_key=new_lost_key())
    test = object.__new__(steps._Path)
    test._probe = SimpleNamespace(device=device, hub=SimpleNamespace(service="wg0"))
    step = test._device()
    assert (step.result, step.detail) == (
        FAILED,
        "phone was reported lost, and its key is revoked.",
    )

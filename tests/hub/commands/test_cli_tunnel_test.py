"""The parts of `nefia tunnel test` that need no network."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.api.hub.dns import DnsSettings, DnsShow, HubDns
from nefia.api.remarks.dns import UpstreamOffline
from nefia.base.errors import InvalidArgument
from nefia.cli.hub.probe import _target, steps
from nefia.cli.hub.probe.report import FAILED, NOT_TESTED, OK, STEPS, Report, Step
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


HUB, OFFICE, OTHER = "10.77.0.1", "10.1.0.53", "10.1.0.54"
SERVFAIL = Resolved(2, ())


def dns_step(
    monkeypatch,
    *,
    outside=SERVFAIL,
    offline=(OFFICE,),
    upstreams=(OFFICE,),
    forwards=None,
    target=None,
    hub_answers=True,
):
    """Ask a hub that answers `outside` for each name that it forwards."""

    def resolve(_server, name, _version):
        answer = Resolved(0, ()) if hub_answers and name.endswith(".arpa") else outside
        if isinstance(answer, OSError):
            raise answer
        return answer

    def call(request):
        if isinstance(request, DnsShow):
            return HubDns("wg0", DnsSettings(HUB, "vpn.internal", upstreams, forwards or {}, {}))
        notices = [UpstreamOffline("wg0", each, "").coded() for each in offline]
        notices.append(UpstreamOffline("wg1", OTHER, "").coded())
        service = SimpleNamespace(detail=SimpleNamespace(remarks=notices))
        return SimpleNamespace(services=[service], allowed=True, is_member_port=False)

    monkeypatch.setattr(steps.packets, "resolve", resolve)
    monkeypatch.setattr(steps, "endpoint_host", lambda _: "vpn.example.com")
    test = object.__new__(steps._Path)
    hub = SimpleNamespace(service="wg0", portal_host="")
    test._probe = SimpleNamespace(device=None, hub=hub, hub_addresses=(HUB,))
    test._setup = SimpleNamespace(call=call)
    test._file = SimpleNamespace(dns=(HUB,), tunnelled_name_servers=lambda: [HUB])
    test._target, test._versions, test._reached = target and _target(target), [4], []
    return test._dns()


@pytest.mark.parametrize("target", [None, "10.1.0.20:443"])
@pytest.mark.parametrize("outside", [SERVFAIL, Resolved(5, ()), TimeoutError()])
def test_an_upstream_that_never_had_the_internet_passes(monkeypatch, outside, target):
    step = dns_step(monkeypatch, outside=outside, target=target)
    assert step.result == OK
    assert "no names of the internet" in step.detail


@pytest.mark.parametrize(
    "scene",
    [
        {"offline": ()},
        {"upstreams": (OFFICE, OTHER)},
        {"forwards": {"example.com": (OFFICE,)}},
        {"target": "wiki.example.com:443"},
        {"outside": TimeoutError(), "hub_answers": False},
    ],
    ids=["it had it", "another had it", "forwarded domain", "given name", "silent hub"],
)
def test_any_other_name_without_an_answer_fails(monkeypatch, scene):
    assert dns_step(monkeypatch, **scene).result == FAILED

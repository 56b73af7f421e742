"""What status says about the upstreams. tests/end_to_end/test_dns_outages.py has real ones."""

import pytest

from nefia.hub.dns import upstreams
from nefia.hub.dns.upstreams import Finding, Grade, Upstream
from nefia.state.records import TunnelDns

DNS = TunnelDns("wg0", "10.77.0.1", "vpn.internal", ("10.1.0.53", "10.1.0.54"))


@pytest.mark.parametrize(
    ("grades", "said"),
    [
        ((Grade.RESOLVES, Grade.RESOLVES), []),
        ((Grade.RESOLVES, Grade.ANSWERS), [("warning", "tunnel_dns_upstreams_differ")]),
        ((Grade.RESOLVES, Grade.SILENT), [("warning", "tunnel_dns_upstream_fails")]),
        ((Grade.ANSWERS, Grade.ANSWERS), [("notice", "tunnel_dns_upstream_offline")] * 2),
    ],
)
def test_an_upstream_without_internet_is_a_warning_only_beside_one_that_has_it(grades, said):
    found = {
        Upstream("", address): Finding(grade, "" if grade is Grade.RESOLVES else "fails")
        for address, grade in zip(DNS.upstreams, grades, strict=True)
    }
    failed = upstreams.failures(found, best=upstreams.improved({}, found))

    remarks = upstreams.remarks(DNS, found, failed)

    assert [(each.level, each.code()) for each in remarks] == said


@pytest.mark.parametrize(
    ("grades", "asked"),
    [
        pytest.param((Grade.RESOLVES, Grade.ANSWERS), DNS.upstreams[:1], id="would say SERVFAIL"),
        pytest.param((Grade.RESOLVES, Grade.REFUSES), DNS.upstreams[:1], id="would say REFUSED"),
        pytest.param((Grade.RESOLVES, Grade.SILENT), DNS.upstreams, id="may be back at any moment"),
        pytest.param((Grade.SILENT, Grade.ANSWERS), DNS.upstreams, id="still knows the office"),
    ],
)
def test_a_failed_upstream_is_left_out_only_if_it_would_spoil_an_answer(grades, asked):
    found = {Upstream("", ip): Finding(it) for ip, it in zip(DNS.upstreams, grades, strict=True)}
    failed = upstreams.failures(found, best=dict.fromkeys(DNS.upstreams, Grade.RESOLVES))

    assert upstreams.without(DNS, upstreams.harmful(found, failed)).upstreams == asked

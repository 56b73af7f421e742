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
    ("grades", "order"),
    [
        pytest.param((Grade.RESOLVES, Grade.RESOLVES), (0, 1), id="as given"),
        pytest.param((Grade.ANSWERS, Grade.RESOLVES), (1, 1, 0), id="has lost the internet"),
        pytest.param((Grade.REFUSES, Grade.RESOLVES), (1, 1, 0), id="refuses"),
        pytest.param((Grade.SILENT, Grade.RESOLVES), (1, 1, 0), id="silent"),
        pytest.param((Grade.RESOLVES, Grade.SILENT), (0, 1), id="last already"),
        pytest.param((Grade.SILENT, Grade.ANSWERS), (1, 0), id="still knows the office"),
    ],
)
def test_a_failed_upstream_is_asked_last(grades, order):
    found = {Upstream("", ip): Finding(it) for ip, it in zip(DNS.upstreams, grades, strict=True)}
    failed = upstreams.failures(found, best=dict.fromkeys(DNS.upstreams, Grade.RESOLVES))

    ordered = upstreams.in_order(DNS, found, failed).upstreams

    assert ordered == tuple(DNS.upstreams[each] for each in order)

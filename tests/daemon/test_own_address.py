"""A node without a leader finds out whether the reason is on its own side."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nefia.api.remarks.net import OwnAddressMissing, RaftPortUnreachable
from nefia.daemon.own_address import why_nobody_connects
from tests.diagnosis.statuses import NONE, gone, peer, status

OWN = "127.0.0.1"
FOREIGN = "203.0.113.9"
SERVED = replace(peer("node-2"), dials_in=True, since_ms=60_000)
ONE_WAY = replace(SERVED, dials_in=False)
OTHER = replace(gone("node-3"), dials_in=False, since_ms=60_000)


def ips_of(host):
    """The peers are on loopback, so this machine reaches them from OWN."""
    return [host.replace("10.99.", "127.0.")]


def found(links, bind=OWN, advertise=OWN, ips_of=ips_of, **state):
    cluster = SimpleNamespace(bind_addr=f"{bind}:9700", advertise_addr=f"{advertise}:9700")
    return why_nobody_connects(status(links, **state), cluster, ips_of)


@pytest.mark.parametrize("links", [[ONE_WAY, OTHER], [OTHER]])
def test_its_address_is_gone(links):
    fault = found(links, FOREIGN, FOREIGN, **NONE)
    assert fault == OwnAddressMissing("node-1", FOREIGN, present_ip=OWN)
    assert f"now has the address {OWN} instead of {FOREIGN}, so " in fault.fact()


def test_no_other_address_is_named_without_a_way_to_a_peer():
    def only_own(host):
        return [host] if host == FOREIGN else []

    fault = found([OTHER], FOREIGN, FOREIGN, only_own, **NONE)
    assert f"does not have its address {FOREIGN}, so " in fault.fact()


def test_an_address_that_it_only_advertises_may_be_gone_or_forwarded():
    fault = found([ONE_WAY, OTHER], "0.0.0.0", FOREIGN, **NONE)
    assert fault == RaftPortUnreachable("node-1", ("node-2",), 9700, FOREIGN, present_ip=OWN)
    assert fault.fact().endswith(f"it has the address {OWN}, but advertises {FOREIGN}")
    assert "unless NAT forwards" in fault.first_step()


def test_its_port_is_closed():
    assert found([ONE_WAY, OTHER], **NONE) == RaftPortUnreachable("node-1", ("node-2",), 9700)


def test_nothing_is_blamed_without_evidence():
    assert found([ONE_WAY, OTHER]) is None, "it has a leader"
    assert found([replace(ONE_WAY, since_ms=100)], **NONE) is None, "it has just started"
    assert found([OTHER], **NONE) is None, "the other machine may be off"
    assert found([SERVED, OTHER], "0.0.0.0", FOREIGN, **NONE) is None, "it is reached through NAT"
    assert found([OTHER], "0.0.0.0", FOREIGN, **NONE) is None, "behind NAT, the other may be off"

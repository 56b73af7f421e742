"""A virtual IP: the frames that announce it, and a neighbour that follows it."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from nefia.config.schema.services import AddressConfig
from nefia.guard.ipc import MAX_LEASE_SECONDS
from nefia.guard.kinds.virtual_ip import service as address
from nefia.guard.kinds.virtual_ip.announcements import advertisement_frame, arp_frames
from nefia.guard.kinds.virtual_ip.service import ANNOUNCED_AFTER_SECONDS
from nefia.guard.plan import Do
from nefia.linux.netlink import packed
from tests.guard.addresses import known_mac, mac_of
from tests.guard.plan_runner import Runner
from tests.lab.hosts import Host, Switch, needs_hosts

pytestmark = pytest.mark.realtime

MAC = bytes.fromhex("02aabbccddee")
VIRTUAL_IP = "10.231.8.10/24"
VIRTUAL_IP_6 = "2001:db8:8::10/64"


def hexadecimal(*parts: str) -> str:
    return "".join(parts).replace(" ", "")


def test_gratuitous_arp_is_a_request_and_a_reply() -> None:
    """RFC 826 gives the fields. Both frames have the address as sender and as target."""
    to_all = "ffffffffffff 02aabbccddee 0806 0001 0800 06 04"
    sender, target = "02aabbccddee c000020a", "c000020a"
    assert [frame.hex() for frame in arp_frames(packed("192.0.2.10"), MAC)] == [
        hexadecimal(to_all, "0001", sender, "000000000000", target),
        hexadecimal(to_all, "0002", sender, "ffffffffffff", target),
    ]


def test_an_unsolicited_advertisement_overrides() -> None:
    """See RFC 4861, sections 4.4 and 7.2.6. The expected checksum is a literal."""
    source, everyone = "20010db8000000000000000000000010", "ff020000000000000000000000000001"
    frame = advertisement_frame(packed("2001:db8::10"), MAC, is_router=False)
    assert frame.hex() == hexadecimal(
        "333300000001 02aabbccddee 86dd",
        f"60000000 0020 3a ff {source} {everyone}",
        f"88 00 {checksum(source, everyone):04x} 20000000 {source} 02 01 02aabbccddee",
    )


def checksum(source: str, everyone: str) -> int:
    """Compute the checksum of RFC 8200, section 8.1, over the sixteen-bit words."""
    text = source + everyone + "00000020" + "0000003a" + "8800" + "20000000" + source
    text += "0201" + "02aabbccddee"
    total = sum(int(text[at : at + 4], 16) for at in range(0, len(text), 4))
    return 0xFFFF - total % 0xFFFF


class Recorded:
    """A plan on the test's clock, whose requests to the kernel are only recorded."""

    def __init__(self, monkeypatch, **values):
        self.now = 0.0
        self.announced: list[float] = []
        self.refreshed: list[float] = []
        monkeypatch.setattr(address, "Netlink", lambda _: self)
        monkeypatch.setattr(address, "announce", lambda *_: self.announced.append(self.now))
        monkeypatch.setattr(address._Service, "_missing", lambda *_: [])
        monkeypatch.setattr(address._Service, "_seen", None)
        config = AddressConfig(name="ip", address="2001:db8::10/128", interface="eth0", **values)
        self.plan = address.plan_of(config, lambda: self.now)

    def add(self, lease=0.5):
        self.plan.renew(self.now + lease)
        for step in self.plan.start:
            if isinstance(step, Do) and step.what.startswith(("find", "add")):
                step.action()

    def run(self, seconds, *, lease=0.5, step=0.1):
        for _ in range(round(seconds / step)):
            self.now += step
            self.plan.renew(self.now + lease)
            self.plan.maintain()

    def find_link(self, _name):
        return 1

    def dump_addresses(self):
        return []

    def request(self, _content):
        self.refreshed.append(self.now)

    def request_gone(self, _content):
        pass


def test_it_is_announced_often_at_first_and_then_periodically(monkeypatch) -> None:
    service = Recorded(monkeypatch, announce_interval=15.0)
    service.add()
    service.run(45)
    assert service.announced == pytest.approx([0, *ANNOUNCED_AFTER_SECONDS, 25, 40], abs=0.35)


def test_fencing_lists_no_addresses(monkeypatch) -> None:
    """For 128 services, that would take longer than the stop budget."""
    service = Recorded(monkeypatch)
    service.add()
    monkeypatch.setattr(service, "dump_addresses", None)
    assert service.plan.is_present()
    service.plan.fence()
    assert not service.plan.is_present()


def test_nothing_is_renewed_or_announced_without_a_lease_or_after_the_fence(monkeypatch) -> None:
    service = Recorded(monkeypatch)
    service.run(3)
    service.add()
    service.run(3, lease=0)
    service.plan.fence()
    service.run(3)
    assert service.refreshed == service.announced == [pytest.approx(3)]


@pytest.mark.parametrize(("lease", "lifetime"), [(0.15, 3), (0.5, 3), (2.9, 5), (59.5, 62)])
def test_the_lifetime_outlasts_the_lease(monkeypatch, lease, lifetime) -> None:
    service = Recorded(monkeypatch)
    service.add(lease)
    for _ in range(100):
        service.run(lease / 5, lease=lease, step=lease / 5)
        assert service.plan.status()["lifetime_s"] == lifetime
        assert service.refreshed[-1] + lifetime >= service.now + lease + 0.99
    assert len(service.refreshed) <= service.now + 1


def test_the_longest_lease_does_not_make_an_address_look_like_the_nodes_own(monkeypatch) -> None:
    service = Recorded(monkeypatch)
    service.add(MAX_LEASE_SECONDS)
    assert service.plan.status()["lifetime_s"] == MAX_LEASE_SECONDS


def test_a_thousand_ipv6_addresses_are_renewed_a_few_at_a_time(monkeypatch) -> None:
    service = Recorded(monkeypatch, addresses=tuple(f"2001:db8:1::{n:x}/128" for n in range(999)))
    service.add()
    service.run(20)
    assert service.plan.status()["lifetime_s"] == 7
    assert max(Counter(service.refreshed[1000:]).values()) <= 21
    assert len(service.refreshed) >= 4999
    assert all(
        b - a < 5.2 for a, b in zip(service.refreshed, service.refreshed[1000:], strict=False)
    )


@contextmanager
def three_hosts() -> Iterator[tuple[Host, Host, Host]]:
    """Two members and a neighbour."""
    with ExitStack() as stack:
        switch = stack.enter_context(Switch())
        first, second, neighbour = (stack.enter_context(Host()) for _ in range(3))
        for number, host in enumerate((first, second, neighbour), 1):
            switch.plug_in(host, f"10.231.8.{number}/24")
            host.run("ip", "address", "add", f"2001:db8:8::{number}/64", "dev", "eth0", "nodad")
        yield first, second, neighbour


def pings(host: Host, ip: str) -> bool:
    return ", 0% packet loss" in host.run("ping", "-n", "-c1", "-W1", ip, check=False)


@needs_hosts
@pytest.mark.parametrize("virtual_ip", [VIRTUAL_IP, VIRTUAL_IP_6])
def test_it_comes_and_goes(virtual_ip: str) -> None:
    with Switch() as switch, Host() as host:
        switch.plug_in(host, "10.231.8.1/24")
        with Runner(host, kind="address", address=virtual_ip, interface="eth0") as run:
            run("leftovers")
            assert run("present") is False
            for end in ("stop", "fence"):
                run("start")
                assert run("present") is True
                assert f"{virtual_ip} " in host.run("ip", "address")
                run("start")  # Starting works even if the address is already there.
                run(end)
                assert run("present") is False
                assert virtual_ip not in host.run("ip", "address")
                run(end)
            assert "10.231.8.1/24" in host.run("ip", "address")


@needs_hosts
def test_leftovers_of_an_earlier_guard_are_removed() -> None:
    with Switch() as switch, Host() as host:
        switch.plug_in(host, "10.231.8.1/24")
        host.run("ip", "address", "add", VIRTUAL_IP, "dev", "eth0")
        with Runner(host, kind="address", address=VIRTUAL_IP, interface="eth0") as run:
            run("leftovers")
            assert VIRTUAL_IP not in host.run("ip", "address")


@needs_hosts
def test_without_its_interface_it_does_not_start() -> None:
    with (
        Host() as host,
        Runner(host, kind="address", address=VIRTUAL_IP, interface="eth7") as run,
    ):
        run("leftovers")
        with pytest.raises(AssertionError, match="there is no interface eth7"):
            run("start")
        run("fence")
        assert run("present") is False


@needs_hosts
@pytest.mark.parametrize("virtual_ip", [VIRTUAL_IP, VIRTUAL_IP_6])
@pytest.mark.parametrize("is_announced", [True, False])
def test_a_neighbour_follows(virtual_ip: str, is_announced: bool) -> None:
    """Without the announcement, the neighbour keeps sending to the address's old host."""
    ip = virtual_ip.partition("/")[0]
    with three_hosts() as (first, second, neighbour):
        with Runner(first, kind="address", address=virtual_ip, interface="eth0") as run:
            run("renew", "30")
            run("start")
            assert pings(neighbour, ip)
            run("fence")
        assert known_mac(neighbour, ip) == mac_of(first)
        if is_announced:
            with Runner(second, kind="address", address=virtual_ip, interface="eth0") as run:
                run("renew", "30")
                run("start")
        else:
            second.run("ip", "address", "add", virtual_ip, "dev", "eth0", "nodad")
        time.sleep(0.05)
        assert known_mac(neighbour, ip) == mac_of(second if is_announced else first)
        assert pings(neighbour, ip) == is_announced

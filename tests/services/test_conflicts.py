"""Who has the last word in a conflict over a virtual IP, and when its warning ends."""

import math

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import AddressConfig
from nefia.linux.netlink import Address, packed
from nefia.services.links import Links
from nefia.services.virtual_ip import conflict_monitor
from nefia.services.virtual_ip.claims import Claim
from nefia.services.virtual_ip.conflict_monitor import AddressMonitor
from nefia.services.virtual_ip.conflicts import MAX_CONFLICTS, WARNING_SECONDS
from tests.node.simulated import at_once, run_simulated
from tests.services.remarks import warning_of

simulated = pytest.mark.trio(run=run_simulated)

VIPS = {
    "v4": Address(packed("192.0.2.10"), 24, 7, 3),
    "v6": Address(packed("2001:db8::10"), 64, 7, 3),
}
V4, V6 = (each.ip for each in VIPS.values())
MEMBER, STRANGER = b"member", b"others"


class Segment:
    """A leader with two address services, on a network with machines that the test controls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.owners: set[bytes] = set()
        """The machines that answer probes."""
        self.contradicts = False
        """The stranger answers each announcement."""
        self.member_answers = True
        self.announced: list[tuple[float, bytes]] = []
        self.claimed_at = -math.inf
        self.monitor = AddressMonitor(TrioNodeClock(), Links(TrioNodeClock()))
        monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
        monkeypatch.setattr(conflict_monitor, "_locate", lambda config: ([VIPS[config.name]], []))
        monkeypatch.setattr(conflict_monitor, "probe", self._probe)
        monkeypatch.setattr(conflict_monitor, "announce", self._announce)
        monkeypatch.setattr(self.monitor, "_name", lambda _: "eth0")

    async def serve(self) -> None:
        with trio.CancelScope() as self.tenure:
            async with trio.open_nursery() as services:
                for name, address in VIPS.items():
                    config = AddressConfig(name=name, address=str(address))
                    services.start_soon(self.monitor.defend, config)

    async def announced_after_lapse(self) -> set[bytes]:
        self.tenure.cancel()
        lapsed_at = trio.current_time()
        await trio.sleep(0.1)
        with trio.move_on_after(5):
            await self.serve()
        return set(self.announced_since(lapsed_at))

    def claim(self, mac: bytes, ip: bytes = V4) -> None:
        self.claimed_at = trio.current_time()
        self.monitor._on_claim(Claim(ip, mac, "eth0"))

    def _probe(self, _link, ips, _source) -> None:
        for mac in self.owners:
            self.claim(mac, ips[0])

    def _announce(self, _link, ips, may_send) -> None:
        assert may_send()
        self.announced += [(trio.current_time(), ip) for ip in ips]
        if self.contradicts:
            self.claim(STRANGER)

    async def is_member(self, mac: bytes) -> bool | None:
        return mac == MEMBER if self.member_answers else None

    def announced_since(self, when: float) -> list[bytes]:
        return [ip for at, ip in self.announced if at > when]


@pytest.fixture
async def segment(monkeypatch, nursery) -> Segment:
    made = Segment(monkeypatch)
    nursery.start_soon(made.monitor._conflicts.forget_members, made.is_member)
    nursery.start_soon(made.serve)
    await trio.sleep(1)
    return made


@pytest.mark.parametrize("ip", [V4, V6], ids=["IPv4", "IPv6"])
@pytest.mark.parametrize("seconds", [0, 0.5, 3])
@simulated
async def test_the_owner_has_the_last_word_for_all_addresses(segment, seconds, ip) -> None:
    segment.owners.add(MEMBER)
    segment.claim(MEMBER, ip)
    await trio.sleep(seconds + 0.01)
    assert "has claimed" in warning_of(segment.monitor)
    segment.owners.clear()
    segment.claim(MEMBER, ip)
    await trio.sleep(0.5)
    assert set(segment.announced_since(segment.claimed_at)) == {V4, V6}
    assert warning_of(segment.monitor) == ""


@simulated
async def test_a_returning_member_makes_the_owner_announce_without_any_claim(segment) -> None:
    began = trio.current_time()
    segment.monitor.reclaim()
    await trio.sleep(60)
    assert set(segment.announced_since(began + 0.5)) == {V4, V6}
    assert segment.announced_since(began + 2) == []


@simulated
async def test_a_second_owner_is_reported_and_answered_rarely(segment) -> None:
    segment.owners.add(STRANGER)
    segment.claim(STRANGER)
    await trio.sleep(2 * WARNING_SECONDS)
    assert STRANGER.hex(":") in warning_of(segment.monitor)
    assert segment.announced_since(0).count(V4) <= 2 * WARNING_SECONDS / 10 + 1


@simulated
async def test_a_second_owner_does_not_hold_up_the_last_word_after_a_member(segment) -> None:
    segment.owners.add(STRANGER)
    segment.claim(STRANGER)
    segment.claim(MEMBER, V6)
    claimed_at = trio.current_time()
    await trio.sleep(1)
    assert V6 in segment.announced_since(claimed_at)
    assert warning_of(segment.monitor).count("has claimed") == 1


@simulated
async def test_a_machine_that_contradicts_each_announcement_starts_no_endless_fight(
    segment,
) -> None:
    segment.contradicts = True
    segment.claim(STRANGER)
    await trio.sleep(60)
    assert segment.announced_since(trio.current_time() - 30) == []


@simulated
async def test_the_warning_about_a_stranger_outlasts_the_conflict(segment) -> None:
    segment.claim(STRANGER)
    await trio.sleep(WARNING_SECONDS - 1)
    assert STRANGER.hex(":") in warning_of(segment.monitor)
    await trio.sleep(2)
    assert warning_of(segment.monitor) == ""


@simulated
async def test_the_warning_of_a_deposed_leader_ends_once_it_can_ask(segment) -> None:
    segment.owners.add(MEMBER)
    segment.member_answers = False
    segment.claim(MEMBER)
    await trio.sleep(0.05)
    segment.tenure.cancel()
    await trio.sleep(5)
    assert "has claimed" in warning_of(segment.monitor)
    segment.member_answers = True
    await trio.sleep(1.1)
    assert warning_of(segment.monitor) == ""
    assert len(segment.announced) == 1


@simulated
async def test_the_number_of_conflicts_is_bounded(segment) -> None:
    for number in range(100):
        segment.claim(number.to_bytes(6))
    await trio.sleep(1)
    assert warning_of(segment.monitor).count("has claimed") == MAX_CONFLICTS


@pytest.mark.parametrize(("seconds", "repeated"), [(0.01, {V4, V6}), (5, set())])
@simulated
async def test_a_lapse_repeats_only_unfinished_announcements(segment, seconds, repeated) -> None:
    segment.monitor.reclaim()
    await trio.sleep(seconds)
    assert await segment.announced_after_lapse() == repeated


@simulated
async def test_a_member_that_returns_during_a_lapse_is_not_missed(segment) -> None:
    segment.tenure.cancel()
    await trio.sleep(0.1)
    segment.monitor.reclaim()
    assert await segment.announced_after_lapse() == {V4, V6}


@simulated
async def test_a_lapse_during_a_conflict_does_not_cost_the_last_word(segment) -> None:
    segment.claim(MEMBER)
    await trio.sleep(0.1)
    assert await segment.announced_after_lapse() == {V4, V6}

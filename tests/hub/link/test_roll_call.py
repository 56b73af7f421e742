"""The roll call against simulated devices, whose packets are lost, slow, or queue at the hub."""

from collections import Counter
from math import inf
from random import Random

import pytest
import trio
from attrs import define, field

from nefia.base.clock import TrioNodeClock
from nefia.hub.link import roll_call
from nefia.hub.link.roll_call import WINDOW, RollCalls
from nefia.hub.link.working_devices import MAX_WORKING
from tests.node.simulated import run_simulated

pytestmark = pytest.mark.slow

COOKIE_QUEUE = 512

simulated = pytest.mark.trio(run=run_simulated)


@define
class Device:
    round_trip: float = 0.03
    lost: Counter = field(factory=Counter)
    """How many of its first calls and confirmations are lost."""
    calls: list = field(factory=list)
    outage: tuple = (0, 0)
    """It gets no packet from the first of these times to the second."""
    handshake_at: float = inf
    back_at: float = inf


def away():
    return Device(lost=Counter(call=inf))


class Hub:
    """It handles one answer at a time. WireGuard's own repeats are left out."""

    def __init__(self, connected, others=(), *, working=(), answer_seconds=0.0, address_at=0.0):
        self.devices = dict(enumerate([*connected, *others]))
        keys = [*self.devices]
        count = len(connected)
        self.began = trio.current_time()
        self.roll_call = RollCalls(self, TrioNodeClock(), keys[:count], keys[count:], working)
        self.answer_seconds = answer_seconds
        self.address_at = address_at
        self.busy_until = 0.0
        self.longest_queue = 0
        for key in dict.fromkeys([*self.roll_call.working, *keys]):
            if key not in self.roll_call.uncalled:
                self.call(self.devices[key])

    def now(self):
        return trio.current_time() - self.began

    def call(self, device):
        device.calls.append(self.now())
        device.handshake_at = inf
        arrives_at = self.now() + device.round_trip
        if len(device.calls) <= device.lost["call"] or arrives_at < self.address_at:
            return
        if device.outage[0] <= self.now() < device.outage[1]:
            return
        device.handshake_at = arrives_at
        if self.answer_seconds:
            self.busy_until = max(self.busy_until, arrives_at) + self.answer_seconds
            device.handshake_at = self.busy_until
            queue = (self.busy_until - arrives_at) / self.answer_seconds
            self.longest_queue = max(self.longest_queue, queue)
        if not device.lost["confirmation"]:
            device.back_at = device.handshake_at

    async def peers_with_handshake(self):
        now = self.now()
        return {key for key, each in self.devices.items() if each.handshake_at <= now}

    async def send_keepalives(self, keys):
        for device in map(self.devices.get, keys):
            if not device.calls:
                self.call(device)
            elif device.handshake_at <= self.now():
                device.lost["confirmation"] -= 1
                if device.lost["confirmation"] == 0:
                    device.back_at = self.now()

    async def repeat_calls(self, keys):
        for device in map(self.devices.get, keys):
            if device.handshake_at > self.now():
                self.call(device)

    async def add_others(self, batches, seconds=0.1):
        """Go on with the tunnel's start, which has called the working devices."""
        for pause in [0] + batches * [seconds]:
            await trio.sleep(pause)
            if due := await self.roll_call.take_due_round():
                await self.send_keepalives(due.to_confirm)
                await self.repeat_calls(due.to_call_again)

    async def run(self, ready_at=0.0):
        await self.roll_call.run(lambda: trio.sleep_until(self.began + ready_at))

    async def counted(self, ready_at=0.0):
        """Return the attendance, and when the failover's record got it."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.run, ready_at)
            return await self.roll_call.attendance(inf), self.now()


def last_of(devices):
    return max(each.back_at for each in devices)


@pytest.mark.parametrize("ready_at", [0, 0.1, 60])
@pytest.mark.parametrize("packet", ["call", "confirmation"])
@simulated
async def test_a_lone_device_outlasts_a_lost_packet_whatever_later_services_do(packet, ready_at):
    device = Device(lost=Counter([packet]))
    await Hub([device]).run(ready_at)
    assert device.back_at < 0.7


@pytest.mark.parametrize("seed", range(10))
@simulated
async def test_every_device_returns_whichever_two_packets_it_loses(seed):
    random = Random(seed)

    def device():
        lost = random.choices(["call", "confirmation"], k=random.choice([0, 0, 0, 1, 2]))
        return Device(random.choice([0.001, 0.03, 0.15, 0.3, 0.7]), Counter(lost))

    present = [device() for _ in range(random.choice([1, 5, 50, 300]))]
    connected = present + [away() for _ in range(random.choice([0, 1, 100]))]
    random.shuffle(connected)
    ready_at = random.choice([0, 0, 0.3, 2])
    working = random.choices(range(len(connected)), k=random.choice([0, 1, 10]))
    hub = Hub(connected, working=set(working))
    await hub.add_others(batches=random.choice([0, 0, 3, 9]))
    attendance, _ = await hub.counted(ready_at)

    assert last_of(present) < 6
    assert attendance.connected == len(connected)
    assert attendance.answered == len(present)
    assert max(len(each.calls) for each in connected) <= 12


def lossy(random, round_trip, loss=0.02):
    """A call fails if it or its answer is lost."""
    lost = Counter()
    while random.random() < 1 - (1 - loss) ** 2:
        lost["call"] += 1
    while random.random() < loss:
        lost["confirmation"] += 1
    return Device(round_trip, lost)


@pytest.mark.parametrize("lost", [{"call": 2}, {"confirmation": 2}, {"call": 1, "confirmation": 1}])
@simulated
async def test_two_lost_packets_cost_a_device_half_a_second(lost):
    unlucky = Device(lost=Counter(lost))
    await Hub([unlucky, away(), *(Device() for _ in range(20))]).run()
    assert unlucky.back_at < 0.55


@pytest.mark.release
@pytest.mark.parametrize("round_trips", [(0.06,), (0.01, 0.03, 0.06, 0.1, 0.15)])
@simulated
async def test_at_2_percent_loss_999_of_1000_devices_are_back_within_0_8_seconds(round_trips):
    """The hub of a kill or a switchover has made its first calls after half a second."""
    random = Random(0)
    times = []
    for _ in range(200):
        devices = [lossy(random, random.choice(round_trips)) for _ in range(200)]
        await Hub([*devices, away()], working=range(20), answer_seconds=0.0005).run()
        times += [each.back_at for each in devices]
    assert sorted(times)[len(times) * 999 // 1000] < 0.8


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("outage", [(0, 0), (0, 0.3), (0, 0.5), (0, 1), (0, 2)])
@pytest.mark.parametrize("others", [0.03, 0.15, 0.3])
@pytest.mark.parametrize("round_trip", [0.7, 0.5, 0.3, 0.03])
@simulated
async def test_quick_rounds_delay_no_slow_device_by_half_a_second(
    round_trip, others, outage, monkeypatch
):
    async def back_at():
        slow = Device(round_trip, outage=outage)
        await Hub([slow, away(), *(Device(others) for _ in range(20))]).run()
        return slow.back_at

    with_quick_rounds = await back_at()
    monkeypatch.setattr(roll_call, "QUICK_ROUNDS", 0)
    assert with_quick_rounds < await back_at() + 0.5


@simulated
async def test_if_most_devices_are_slow_no_quick_round_cancels_their_calls():
    devices = [Device(), *(Device(round_trip=0.3) for _ in range(20))]
    await Hub(devices).run()
    assert {len(each.calls) for each in devices} == {1}


@simulated
async def test_a_device_that_answers_at_once_is_called_once_and_delays_no_record():
    device = Device()
    attendance, at = await Hub([device]).counted()
    assert device.calls == [0]
    assert attendance.answered == 1
    assert at < 0.1


@simulated
async def test_a_device_that_is_away_delays_the_record_by_three_seconds():
    hub = Hub([Device(), away()])
    attendance, at = await hub.counted()
    assert at == pytest.approx(3, abs=0.2)
    assert attendance.last_answer_at - hub.began < 0.1


@simulated
async def test_a_device_that_answers_the_third_round_is_counted():
    attendance, _ = await Hub([Device(), Device(lost=Counter(call=3))]).counted()
    assert attendance.answered == 2


@simulated
async def test_nobody_counts_as_away_before_the_address_has_come():
    attendance, _ = await Hub([Device()], address_at=20).counted(ready_at=20)
    assert attendance.answered == 1


@simulated
async def test_a_hub_that_stops_early_gives_no_count():
    hub = Hub([away()])
    hub.roll_call.abandon()
    assert await hub.roll_call.attendance(inf) is None


@simulated
async def test_the_last_call_stands_for_the_slowest_device():
    device = Device(round_trip=4)
    await Hub([device]).run()
    assert device.back_at == device.calls[-1] + 4


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("answer_seconds", [0.001, 0.01])
@simulated
async def test_a_slow_hub_gets_no_more_answers_than_it_takes_without_cookies(answer_seconds):
    devices = [Device() for _ in range(1000)]
    hub = Hub(devices, answer_seconds=answer_seconds)
    await hub.run()
    assert hub.longest_queue < COOKIE_QUEUE / 2
    assert last_of(devices) < 1.1 * 1000 * answer_seconds
    assert {len(each.calls) for each in devices} == {1}


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("lost", [[], ["call"], ["confirmation"]])
@pytest.mark.parametrize("place", [0, 500, 1000])
@simulated
async def test_a_working_device_waits_for_no_idle_one(place, lost):
    alone = Device(lost=Counter(lost))
    await Hub([alone], working=[0], answer_seconds=0.002).run()

    among_idle = Device(lost=Counter(lost))
    devices = [Device() for _ in range(1000)]
    devices.insert(place, among_idle)
    hub = Hub(devices, working=[place], answer_seconds=0.002)
    attendance, _ = await hub.counted()

    # No quick round comes while the idle devices answer, and a repeated call's answer queues behind
    # one window of theirs.
    queue = roll_call.QUICK_PAUSE_SECONDS + WINDOW * 0.002 if lost == ["call"] else 0
    assert among_idle.back_at <= alone.back_at + queue + 0.01
    assert last_of(devices) < 1.1 * 1001 * 0.002
    assert attendance.answered == attendance.connected == 1001


@pytest.mark.parametrize("lost", ["call", "confirmation"])
@pytest.mark.parametrize(("times", "repeated_at"), [(1, 0.2), (2, 0.4)])
@pytest.mark.parametrize("batches", [0, 1, 7, 20, 200])
@simulated
async def test_no_round_waits_until_the_idle_peers_are_added(batches, times, repeated_at, lost):
    unlucky = Device(lost=Counter({lost: times}))
    hub = Hub([unlucky, *(Device() for _ in range(1000))], working=[0, 1])
    await hub.add_others(batches, seconds=0.041)
    await hub.run()
    assert repeated_at <= unlucky.back_at < repeated_at + 0.15
    assert len(hub.devices[1].calls) == 1


@pytest.mark.parametrize("batches", [0, 5, 15, 100])
@simulated
async def test_the_rounds_of_the_start_count_among_the_five(batches):
    hub = Hub([away(), Device()], working=[0, 1])
    await hub.add_others(batches)
    attendance, counted_at = await hub.counted()
    assert len(hub.devices[0].calls) == 6
    assert (attendance.connected, attendance.answered) == (2, 1)
    assert counted_at < hub.devices[0].calls[-1]


@simulated
async def test_a_round_of_the_start_calls_every_missing_device():
    devices = [Device(), *(Device(lost=Counter(["call"])) for _ in range(MAX_WORKING - 1))]
    await Hub(devices, working=range(MAX_WORKING)).add_others(batches=6)
    assert last_of(devices) < 0.6


@pytest.mark.parametrize(("others", "batches", "seconds"), [(0, 4, 0.1), (0, 20, 0.1), (1, 1, 0.5)])
@simulated
async def test_a_round_that_the_start_has_left_out_follows_at_once(others, batches, seconds):
    unlucky = Device(lost=Counter(["call"]))
    hub = Hub([unlucky, *(Device() for _ in range(others))], working=[0, 1])
    await hub.add_others(batches, seconds)
    await hub.run()
    assert unlucky.back_at < batches * seconds + 0.1


@simulated
async def test_a_slow_start_leaves_rounds_for_an_address_that_comes_after_it():
    hub = Hub([Device(), Device()], working=[0, 1], address_at=8)
    hub.devices[0].handshake_at = 0  # It knows the node's own address.
    await hub.add_others(batches=70)
    await hub.run()
    assert hub.devices[1].back_at < 11


@simulated
async def test_a_start_that_hears_nobody_spends_no_time_on_calls():
    devices = [Device() for _ in range(10)]
    hub = Hub(devices, working=range(10), address_at=3)
    await hub.add_others(batches=20)
    assert {len(each.calls) for each in devices} == {1}
    await hub.run(ready_at=3)
    assert last_of(devices) < 3.3


@pytest.mark.parametrize(("batches", "seconds"), [(1, 0.5), (9, 0.1)])
@simulated
async def test_a_late_first_round_cancels_no_call_while_answers_arrive(batches, seconds):
    devices = [Device() for _ in range(100)]
    hub = Hub(devices, working=range(100), answer_seconds=0.01)
    await hub.add_others(batches, seconds)
    await hub.run()
    assert {len(each.calls) for each in devices} == {1}


@pytest.mark.parametrize("working", [[], [0], [1]])
@simulated
async def test_the_record_comes_no_later_if_the_device_that_is_away_was_working(working):
    _, at = await Hub([Device(), away()], working=working).counted()
    assert at == pytest.approx(3, abs=0.2)


@simulated
async def test_all_working_devices_together_cause_no_cookie():
    devices = [Device() for _ in range(1000)]
    hub = Hub(devices, working=range(1000 - MAX_WORKING, 1000), answer_seconds=0.001)
    await hub.run()
    assert hub.longest_queue < 0.7 * COOKIE_QUEUE
    assert {len(each.calls) for each in devices} == {1}


@simulated
async def test_without_the_window_it_gets_more(monkeypatch):
    monkeypatch.setattr(roll_call, "WINDOW", 1000)
    hub = Hub([Device() for _ in range(1000)], answer_seconds=0.001)
    await hub.run()
    assert hub.longest_queue > COOKIE_QUEUE


@simulated
async def test_devices_that_are_away_hold_up_no_batch():
    devices = [away() if number % 2 else Device() for number in range(1000)]
    await Hub(devices).run()
    assert last_of(devices[::2]) < 0.5


@simulated
async def test_devices_that_were_not_connected_are_called_once_and_last():
    connected = [Device() for _ in range(WINDOW + 1)]
    others = [away() for _ in range(500)]
    await Hub(connected, others).run()
    assert {len(each.calls) for each in others} == {1}
    assert min(each.calls[0] for each in others) > last_of(connected)
    assert max(each.calls[0] for each in others) < 1


@simulated
async def test_a_later_service_cancels_no_call_if_most_devices_have_answered():
    far = Device(round_trip=0.7)
    await Hub([Device(), Device(), far]).run(ready_at=1)
    assert len(far.calls) == 1 + roll_call.QUICK_ROUNDS


@pytest.mark.parametrize("moved_at", [0.5, 1.3, 3, 20])
@pytest.mark.parametrize("count", [1, 600])
@simulated
async def test_devices_return_as_soon_as_a_later_service_has_moved_the_address(count, moved_at):
    devices = [Device() for _ in range(count)]
    others = [away() for _ in range(1000)]
    await Hub(devices, others, address_at=moved_at).run(ready_at=moved_at)
    assert last_of(devices) < moved_at + 0.3
    assert all(len(each.calls) == 1 for each in devices[WINDOW:])


@simulated
async def test_a_cancelled_roll_call_goes_on_and_a_finished_one_does_not():
    devices = [away(), *(Device() for _ in range(600))]
    hub = Hub(devices)
    with trio.move_on_after(0.06):
        await hub.run()
    await hub.run()
    await hub.run()
    assert last_of(devices[1:]) < 0.5
    assert len(devices[0].calls) == 6

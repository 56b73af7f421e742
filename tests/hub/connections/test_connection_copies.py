"""The leader's ledger of connections, and the feed that keeps a standby's copy equal to it."""

import math
import random
import socket
from collections import Counter
from ipaddress import ip_address
from itertools import count

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import OutcomeUnknown, PeerUnreachable
from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import (
    ASSURED,
    CLOSE_WAIT,
    ESTABLISHED,
    HUB_LABEL,
    Connection,
    Devices,
)
from nefia.hub.connections.copy import BATCH_SIZE, COPY_CONNECTIONS, Batch, Copy, Receipt
from nefia.hub.connections.feed import Feed
from nefia.hub.connections.ledger import MAX_FILLED, Caps, Ledger, Refusal
from nefia.hub.link.matches import label
from nefia.linux.netlink import Address, packed
from nefia.state.codec import Malformed
from tests.hub.connections.samples import DEVICES, NODE, SERVER, VIRTUAL_IP, devices, path, tcp

SYN_SENT, TIME_WAIT = 1, 7


def new_ledger(caps: Caps, on_change=lambda _: None) -> Ledger:
    ledger = Ledger(caps, on_change)
    ledger.devices = DEVICES
    ledger.moving = frozenset([ip_address(VIRTUAL_IP).packed])
    return ledger


def churn(ledger: Ledger, dice: random.Random, ports: int) -> None:
    each = tcp(
        dice.randint(1, 4), dice.randrange(ports), dice.choice((SYN_SENT, 3, 3, 4, TIME_WAIT))
    )
    if dice.random() < 0.2:
        ledger.remove(each.original)
    else:
        (ledger.update if each.original in ledger.tracked else ledger.add)(each)


@pytest.mark.parametrize("seed", range(10))
def test_the_copies_stay_within_the_caps_and_waste_no_room(seed):
    dice, ledger = random.Random(seed), new_ledger(Caps(total=10, device=4))
    for _ in range(300):
        before = set(ledger.copied)
        churn(ledger, dice, 8)
        ledger.fill_room()
        wanted = Counter(each.device for each in ledger.tracked.values() if each.is_worth_copying)
        assert "" not in wanted
        assert len(ledger.copied) == min(10, sum(min(4, each) for each in wanted.values()))
        assert max(Counter(it.device for it in ledger.copied.values()).values(), default=0) <= 4
        assert len(ledger.copied) + ledger.waiting_count == wanted.total()
        assert all(ledger.tracked[key] == each for key, each in ledger.copied.items())
        displaced = (ledger.tracked.get(key) for key in before - ledger.copied.keys())
        assert not any(each and each.is_worth_copying for each in displaced)


def test_a_connection_with_the_nodes_own_address_is_not_copied():
    ledger = new_ledger(Caps(10, 10))
    for port, source in enumerate((VIRTUAL_IP, "10.77.0.1", NODE)):
        ledger.add(tcp(1, port, source=source))
    assert [*ledger.copied] == [tcp(1, 0).original, tcp(1, 1).original]
    assert ledger.own_sources == {ip_address(NODE).packed: 1}
    ledger.update(tcp(1, 2, TIME_WAIT, NODE))
    assert not ledger.own_sources


def test_a_connection_that_dnat_sends_to_a_container_is_not_copied():
    def redirected(port: int, target: str, source: str = "10.77.0.1") -> Connection:
        original = path(socket.IPPROTO_UDP, "10.77.0.1", port, VIRTUAL_IP, 5060)
        return Connection(original, path(socket.IPPROTO_UDP, target, 5060, source, port))

    ledger = new_ledger(Caps(10, 10))
    ledger.add(tcp(1, 0, source="10.77.0.1"))
    ledger.add(redirected(1, SERVER, VIRTUAL_IP))
    assert not ledger.needs_own_networks
    ledger.add(redirected(2, "172.17.0.2"))
    assert ledger.needs_own_networks
    assert len(ledger.copied) == 2
    ledger.own_networks = frozenset([Address(packed("172.17.0.0"), 16, link=0)])
    ledger.add(redirected(2, "172.17.0.2"))
    ledger.add(redirected(3, SERVER))
    assert [int.from_bytes(each[-4:-2]) for each in ledger.copied] == [0, 1, 3]
    assert not ledger.own_sources


def test_a_connection_to_the_hub_itself_is_only_counted():
    ledger = new_ledger(Caps(total=20, device=1))
    for port in range(2):
        to_hub = tcp(1, port)
        to_hub.labels = label(HUB_LABEL)
        ledger.add(to_hub)
    assert not ledger.copied
    assert ledger.refusal(entries=80, capacity=80) == Refusal(frozenset("a"))


def test_room_is_filled_a_little_at_a_time():
    ledger = new_ledger(Caps(0, 0))
    for port in range(MAX_FILLED + 1):
        ledger.add(tcp(1, port))
    ledger.caps = Caps(2 * MAX_FILLED, 2 * MAX_FILLED)
    for waiting in (1, 0):
        ledger.fill_room()
        assert ledger.waiting_count == waiting


def test_an_update_keeps_what_the_kernel_leaves_out():
    ledger, first = new_ledger(Caps(10, 10)), tcp(1, 1)
    first.labels = bytes(range(16))
    ledger.add(first)
    ledger.update(Connection(first.original, first.reply, status=ASSURED))
    [now] = ledger.copied.values()
    assert (now.status, now.tcp_state, now.labels) == (ASSURED, ESTABLISHED, first.labels)


def test_a_dns_query_is_not_worth_a_copy():
    def udp(port: int, status: int = 0) -> Connection:
        return Connection(path(socket.IPPROTO_UDP, "10.77.0.1", 5, SERVER, port), b"", status)

    assert [it.is_worth_copying for it in (udp(53), udp(53, ASSURED), udp(5060))] == [
        False,
        True,
        True,
    ]


def test_a_crowded_table_costs_the_greedy_device_first():
    ledger = new_ledger(Caps(total=20, device=5))
    ledger.add(tcp(2, 0))
    for port in range(100):
        unanswered = path(socket.IPPROTO_UDP, "10.77.0.1", port, SERVER, 9)
        ledger.add(Connection(unanswered, path(socket.IPPROTO_UDP, SERVER, 9, VIRTUAL_IP, port)))
    assert ledger.refusal(entries=59, capacity=80) == Refusal()
    assert ledger.refusal(entries=80, capacity=80) == Refusal(frozenset("a"))
    for each in [*ledger.tracked.values()][:70]:
        ledger.update(Connection(each.original, each.reply, ASSURED))
    assert ledger.refusal(entries=80, capacity=80) == Refusal(of_all=True)


def test_a_connection_belongs_to_the_devices_that_had_its_addresses():
    ledger = new_ledger(Caps(10, 10))
    ledger.add(each := tcp(1, 1))
    assert devices(a="10.77.0.0/24").admit(each)
    taken_over = devices(a="10.77.0.0/24", z="10.77.0.1/32")
    assert (taken_over.admit(each), taken_over.has_reassigned(each)) == (False, True)
    assert (Devices().admit(each), Devices().has_reassigned(each)) == (False, False)


def take(copy: Copy, stream: int, number: int, *new: Connection, complete=False, cap=9) -> bool:
    batch = Batch("wg0", 1, stream, number, [*new], [], complete)
    return copy.take(batch, cap, lambda each: each.reply).is_taken


def test_a_new_stream_keeps_the_old_copy_until_it_is_complete():
    copy, (old, kept, new) = Copy(), (tcp(1, port) for port in range(3))
    assert not take(copy, 1, 1, old)
    assert take(copy, 1, 0, old, kept, complete=True)
    assert take(copy, 2, 0, new)
    assert len(copy.connections) == 3
    assert not take(copy, 1, 1, old)
    assert take(copy, 2, 2, kept, complete=True)
    assert not take(copy, 2, 1, old)
    assert copy.insertions == {each.original: each.reply for each in (kept, new)}


def test_a_standby_keeps_its_own_cap_and_takes_nothing_malformed():
    copy = Copy()
    take(copy, 1, 0, Connection(b"\6short", b""), *(tcp(1, port) for port in range(5)), cap=3)
    take(copy, 2, 0, tcp(2, 0), cap=3)
    assert len(copy.connections) == 3
    assert tcp(2, 0).original in copy.connections
    with pytest.raises(Malformed):
        COPY_CONNECTIONS.request.decode(b"\x91\x01")


def test_the_largest_batch_fits_its_call():
    ipv6 = path(socket.IPPROTO_TCP, "fd77::1", 1, "fd77::2", 2)
    largest = Connection(ipv6, ipv6, 6, 3, 2**32 - 1, bytes(16), "k" * 44, "k" * 44)
    batch = Batch("n" * 32, 2**60, 2**60, 2**60, [largest] * BATCH_SIZE, [], True)
    assert len(COPY_CONNECTIONS.request.encode(batch)) <= COPY_CONNECTIONS.max_bytes
    assert conntrack.insertion(largest, conntrack.Timeouts())


class Pair:
    """A leader and a standby. Batches and answers are lost at `loss`, and lost ones come late."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.loss = 0.0
        self.is_whole = True
        self.copy = Copy()
        self.late: list[bytes] = []
        self.ledger = new_ledger(Caps(600, 300), lambda path: self.feed.note(path))
        self.feed = Feed("wg0", 1, count(), self, self.send, TrioNodeClock())

    def deliver(self, data: bytes) -> Receipt:
        return self.copy.take(COPY_CONNECTIONS.request.decode(data), 600, lambda _: b"")

    async def send(self, batch: Batch) -> Receipt:
        data = COPY_CONNECTIONS.request.encode(batch)
        await trio.sleep(0.01)
        if self.dice.random() < self.loss:
            self.late.append(data)
            raise PeerUnreachable("the batch is lost")
        receipt = self.deliver(data)
        if self.late and self.dice.random() < 0.5:
            self.deliver(self.late.pop(self.dice.randrange(len(self.late))))
        if self.dice.random() < self.loss:
            raise OutcomeUnknown("the answer is lost")
        return receipt


@pytest.mark.landing(first=1)
@pytest.mark.trio
@pytest.mark.parametrize("seed", range(8))
async def test_a_copy_that_is_called_current_equals_the_ledger(seed, autojump_clock):
    pair = Pair(dice := random.Random(seed))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pair.feed.run)
        for _ in range(25):
            pair.loss = dice.choice((0, 0.3, 1))
            for _ in range(dice.choice((0, 5, 400))):
                churn(pair.ledger, dice, 400)
            pair.feed.wake()
            await trio.sleep(dice.choice((0.005, 0.2, 1)))
            if math.isinf(pair.feed.behind_since):
                assert pair.copy.connections == pair.ledger.copied
            if dice.random() < 0.2:
                pair.copy, pair.loss, pair.late = Copy(), 0, []  # The standby restarts.
                await trio.sleep(3)
                assert pair.copy.connections == pair.ledger.copied or not pair.ledger.copied
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_a_hand_over_finds_a_restarted_standby_and_waits_for_no_failing_one(autojump_clock):
    pair = Pair(random.Random(0))
    for port in range(300):
        pair.ledger.add(tcp(1, port))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pair.feed.run)
        await pair.feed.flush(probe=False)
        assert pair.feed.status("b").behind_ms == 0
        pair.copy = Copy()
        await pair.feed.flush(probe=True)
        assert pair.copy.connections == pair.ledger.copied

        pair.loss = 1
        pair.ledger.add(tcp(2, 0))
        await pair.feed.flush(probe=True)
        await trio.sleep(2)
        status = pair.feed.status("b")
        assert status.error == "the batch is lost"
        assert status.behind_ms >= 2000
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_a_ledger_that_has_lost_events_completes_no_copy(autojump_clock):
    pair = Pair(random.Random(0))
    pair.copy, pair.is_whole = Copy(connections={tcp(1, 1).original: tcp(1, 1)}), False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pair.feed.run)
        await trio.sleep(30)
        assert (len(pair.copy.connections), pair.feed.status("b").behind_ms) == (1, None)
        pair.is_whole = True
        await pair.feed.flush(probe=False)
        assert not pair.copy.connections
        nursery.cancel_scope.cancel()


def give(copy: Copy, connection: Connection, *, term: int = 2, number: int = 0) -> Receipt:
    """Give one connection to a copy that has room for one."""
    batch = Batch("wg0", term, 0, number, [connection], [], is_complete=True)
    return copy.take(batch, 1, lambda _: b"insertion")


@pytest.mark.parametrize(("original_bytes", "reply_bytes"), [(12, 12), (13, 12)])
def test_a_copy_takes_no_path_of_a_wrong_length(original_bytes: int, reply_bytes: int):
    whole = tcp(1, 1)
    cut = Connection(whole.original[:original_bytes], whole.reply[:reply_bytes])
    assert give(Copy(), cut).held == 0


def test_a_full_copy_still_takes_the_changes_of_its_connections():
    copy = Copy()
    give(copy, tcp(1, 1))
    closing = tcp(1, 1, CLOSE_WAIT)
    give(copy, closing, number=1)
    assert [*copy.connections.values()] == [closing]


def test_the_late_start_of_an_older_stream_does_not_replace_the_copy():
    copy = Copy()
    give(copy, tcp(1, 1), term=2)
    assert not give(copy, tcp(1, 2), term=1).is_taken
    assert [*copy.connections.values()] == [tcp(1, 1)]


def test_a_former_leader_prepares_the_insertion_of_a_connection_that_it_had():
    own = tcp(1, 1)
    copy = Copy(1, {own.original: own})
    give(copy, own)
    assert copy.insertions == {own.original: b"insertion"}

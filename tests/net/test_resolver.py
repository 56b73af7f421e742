"""Names on a name server that fails, hangs or changes its mind, and the file that keeps them."""

import errno
import json
import socket

import pytest
import trio
from structlog.testing import capture_logs

from nefia.base.clock import TrioNodeClock
from nefia.daemon import known_addresses
from nefia.daemon.known_addresses import FILE_NAME, REFRESH_SECONDS, KnownAddresses
from nefia.net.resolver import (
    FIRST_PATIENCE_SECONDS,
    MAX_NAMES,
    NEXT_ADDRESS_SECONDS,
    OVERDUE_SECONDS,
    PATIENCE_SECONDS,
    Resolver,
    ResolvingNetwork,
)

NAME, ADDRESS = "b.example.org", "b.example.org:9700"
OLD, NEW, V6 = "192.0.2.1", "192.0.2.2", "2001:db8::1"


class Socket:
    def __init__(self, address):
        self.ip, self.is_closed = address.rpartition(":")[0].strip("[]"), False

    async def aclose(self):
        self.is_closed = True


class World:
    """A name server and a network. `faults` has an IP address's errno, or None for silence."""

    def __init__(self):
        self.records, self.seconds, self.lookups = {NAME: [OLD]}, 0.001, 0
        self.faults, self.sockets = {}, []
        clock = TrioNodeClock()
        self.resolver = Resolver(clock, self._look_up)
        self.network = ResolvingNetwork(self, self.resolver, clock)

    async def _look_up(self, host):
        self.lookups += 1
        await trio.sleep(self.seconds)
        if host not in self.records:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self.records[host]

    async def dial(self, address):
        made = Socket(address)
        if made.ip in self.faults:
            if self.faults[made.ip] is None:
                await trio.sleep_forever()
            raise OSError(self.faults[made.ip], "fault")
        self.sockets.append(made)
        return made

    async def listen(self, address):
        return [await self.dial(address)]

    async def reached(self):
        """Dial the name, and return the IP address and the seconds that it took."""
        began = trio.current_time()
        with trio.fail_after(60):
            stream = await self.network.dial(ADDRESS)
        return stream.ip, pytest.approx(trio.current_time() - began)


@pytest.fixture
def world():
    return World()


async def test_an_ip_address_needs_no_lookup(autojump_clock, world):
    assert (await world.network.dial(f"[{V6}]:1")).ip == V6
    assert [each.ip for each in await world.network.listen("0.0.0.0:1")] == ["0.0.0.0"]
    assert (world.lookups, world.resolver.remembered()) == (0, {})


async def test_a_failed_lookup_is_named_and_the_last_address_used(autojump_clock, world):
    await world.reached()
    world.records = {}
    with capture_logs() as logged:
        for _ in range(3):
            assert await world.reached() == (OLD, world.seconds)
    said = f"cannot resolve {NAME}: Name or service not known; using its last address, {OLD}"
    assert [each["reason"] for each in logged] == [world.resolver.problem(NAME)] == [said]
    world.records = {NAME: [NEW]}
    assert await world.reached() == (NEW, world.seconds)
    assert world.resolver.problem(NAME) == ""


async def test_a_hanging_lookup_is_neither_awaited_nor_repeated(autojump_clock, world):
    await world.reached()
    world.seconds = 1000
    assert await world.reached() == (OLD, PATIENCE_SECONDS)
    for _ in range(100):
        assert await world.reached() == (OLD, 0)
    assert world.lookups == 2
    await trio.sleep(OVERDUE_SECONDS)
    assert "no name server answers" in world.resolver.problem(NAME)


async def test_an_unknown_name_fails_with_its_cause(autojump_clock, world):
    world.records = {}
    with pytest.raises(OSError, match=f"cannot resolve {NAME}: Name or service not known$"):
        await world.reached()


async def test_a_late_answer_serves_the_next_dial(autojump_clock, world):
    world.seconds = 5
    with pytest.raises(OSError, match=f"cannot resolve {NAME}: no name server answers$"):
        await world.reached()
    await trio.sleep(world.seconds)
    assert await world.reached() == (OLD, PATIENCE_SECONDS)


async def test_a_dial_follows_a_slow_answer_to_the_new_address(autojump_clock, world):
    await world.reached()
    world.records, world.seconds, world.faults = {NAME: [NEW]}, 0.3, {OLD: None}
    assert await world.reached() == (NEW, 0.3)


@pytest.mark.parametrize(("seconds", "ip"), [(0.5, NEW), (1000, OLD)])
async def test_an_earlier_process_is_trusted_less(autojump_clock, world, seconds, ip):
    world.resolver.remember({NAME: [OLD]})
    world.records, world.seconds = {NAME: [NEW]}, seconds
    assert await world.reached() == (ip, min(seconds, FIRST_PATIENCE_SECONDS))


@pytest.mark.parametrize(("fault", "delay"), [(None, NEXT_ADDRESS_SECONDS), (errno.ENETUNREACH, 0)])
async def test_the_next_address_is_tried(autojump_clock, world, fault, delay):
    world.records, world.faults = {NAME: [V6, OLD]}, {V6: fault}
    assert await world.reached() == (OLD, world.seconds + delay)


@pytest.mark.parametrize("other", [errno.ECONNREFUSED, errno.EHOSTUNREACH])
async def test_a_refusal_needs_all_addresses_to_refuse(autojump_clock, world, other):
    world.records, world.faults = {NAME: [V6, OLD]}, {V6: errno.ECONNREFUSED, OLD: other}
    with pytest.raises(OSError, match="fault") as caught:
        await world.reached()
    assert caught.value.errno == other


async def test_listening_skips_only_an_unsupported_family(autojump_clock, world):
    world.records, world.faults = {NAME: [OLD, V6]}, {V6: errno.EAFNOSUPPORT}
    assert [each.ip for each in await world.network.listen(ADDRESS)] == [OLD]
    world.faults = {V6: errno.EADDRINUSE}
    with pytest.raises(OSError, match="fault"):
        await world.network.listen(ADDRESS)
    assert [each.is_closed for each in world.sockets] == [False, True]


async def test_unknown_names_displace_no_address(autojump_clock, world):
    await world.reached()
    world.resolver.refresh(f"n{number}.example.org" for number in range(3 * MAX_NAMES))
    assert world.resolver.remembered() == {NAME: [OLD]}
    world.resolver.remember({f"n{number}.example.org": [NEW] for number in range(3 * MAX_NAMES)})
    assert len(world.resolver.remembered()) == MAX_NAMES


@pytest.fixture
def keeper(world, tmp_path, monkeypatch):
    async def at_once(function, *arguments):  # The clock would jump while a thread works.
        function(*arguments)

    monkeypatch.setattr(known_addresses, "in_thread", at_once)
    in_use = [ADDRESS, "never.example.org:1", f"{NEW}:1", "no address"]
    return KnownAddresses(tmp_path, world.resolver, lambda: in_use)


async def test_the_notice_comes_and_goes_without_a_dial(autojump_clock, world, keeper, nursery):
    await nursery.start(keeper.run)
    await trio.sleep(1)
    assert keeper.notices() == []
    world.records = {}
    await trio.sleep(REFRESH_SECONDS)
    assert [*map(str, keeper.notices())] == [
        f"{world.resolver.problem(NAME)}; check this node's name servers and /etc/hosts"
    ]
    world.records = {NAME: [OLD]}
    await trio.sleep(REFRESH_SECONDS)
    assert keeper.notices() == []


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff\0",
        b"[]",
        pytest.param(b"[" * 100_000, id="nested"),
        b'{"a": "192.0.2.1"}',
        b'{"a": [1]}',
        b'{"a": ["b"]}',
        b'{"a b": ["192.0.2.1"]}',
    ],
)
async def test_a_corrupt_file_is_replaced(autojump_clock, keeper, tmp_path, nursery, content):
    (tmp_path / FILE_NAME).write_bytes(content)
    with capture_logs() as logged:
        await nursery.start(keeper.run)
    assert [each["event"] for each in logged] == ["addresses_forgotten"]
    await trio.sleep(1)
    assert json.loads((tmp_path / FILE_NAME).read_text()) == {NAME: [OLD]}


async def test_an_unwritable_file_is_reported_once_and_retried(
    autojump_clock, keeper, tmp_path, nursery
):
    (tmp_path / FILE_NAME).mkdir()
    with capture_logs() as logged:
        await nursery.start(keeper.run)
        await trio.sleep(3 * REFRESH_SECONDS)
    assert [each["event"] for each in logged].count("addresses_not_kept") == 1
    (tmp_path / FILE_NAME).rmdir()
    await trio.sleep(REFRESH_SECONDS)
    assert json.loads((tmp_path / FILE_NAME).read_text()) == {NAME: [OLD]}

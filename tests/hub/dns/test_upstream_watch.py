"""How many outside names the hub asks its upstreams for, and how soon it notices a fault."""

import pytest
import trio

from nefia.hub.dns import messages, upstreams
from nefia.hub.dns.messages import Resolved
from nefia.hub.dns.upstream_watch import ROUND_SECONDS, UpstreamWatch
from nefia.hub.dns.upstreams import OUTSIDE_NAMES, Grade, Upstream
from nefia.state.records import TunnelDns

REAL = Resolved(messages.NO_ERROR, ("203.0.113.80",))
EMPTY = Resolved(messages.NO_ERROR, ())
BLOCKED = Resolved(messages.NO_ERROR, ("0.0.0.0",))
DENIED = Resolved(messages.NO_SUCH_NAME, ())
SERVFAIL = Resolved(2, ())
CACHED_SECONDS = 20


class Clock:
    now = staticmethod(trio.current_time)


class Hub:
    """The watch of a hub. An upstream's `answers` are by name, and None is silence."""

    def __init__(self, monkeypatch, count, outside=(REAL, REAL, REAL), localhost=EMPTY):
        addresses = tuple(f"10.1.0.{n}" for n in range(count))
        self.dns = TunnelDns("wg0", "10.77.0.1", "vpn.internal", addresses)
        usual = dict(zip(OUTSIDE_NAMES, outside, strict=True)) | {"localhost": localhost}
        self.answers = {each: dict(usual) for each in addresses}
        self.outside_queries = 0
        self.found = {}
        self.failed = {}
        self._best = {}
        self._watch = UpstreamWatch(Clock())
        monkeypatch.setattr(upstreams, "_exchange", self._exchange)

    async def _exchange(self, _clock, server, question, _version):
        known = self.answers[server]
        name = question.name
        self.outside_queries += name in OUTSIDE_NAMES
        if known.get(name) is None:
            await trio.sleep(upstreams.ATTEMPTS * upstreams.ANSWER_SECONDS)
            raise TimeoutError
        return known[name]

    async def run(self, seconds):
        with trio.move_on_after(seconds):
            while True:
                ordered = upstreams.in_order(self.dns, self.found, self.failed)
                self.found = await self._watch.round(ordered, self.failed)
                self._best = upstreams.improved(self._best, self.found)
                self.failed = upstreams.failures(self.found, self._best)
                await trio.sleep(ROUND_SECONDS)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("count", "upstream"),
    [
        pytest.param(1, {}, id="one"),
        pytest.param(2, {}, id="two"),
        pytest.param(4, {}, id="four"),
        pytest.param(2, {"outside": (DENIED, REAL, REAL)}, id="a filter"),
        pytest.param(2, {"outside": (SERVFAIL, None, DENIED)}, id="no internet"),
        pytest.param(2, {"localhost": None}, id="drops a query without recursion"),
    ],
)
async def test_a_healthy_hub_asks_for_few_outside_names(
    autojump_clock, monkeypatch, count, upstream
):
    hub = Hub(monkeypatch, count, **upstream)
    await hub.run(10)
    hub.outside_queries = 0

    await hub.run(1800)

    assert not hub.failed
    assert 0 < hub.outside_queries * 48 <= 5000


@pytest.mark.parametrize("began", range(11, 100, 11))
@pytest.mark.parametrize("first_name", [REAL, BLOCKED])
async def test_a_lost_forwarder_is_known_within_a_minute(
    autojump_clock, monkeypatch, began, first_name
):
    hub = Hub(monkeypatch, 2, outside=(first_name, REAL, REAL))
    in_use = hub.dns.upstreams[0]
    working = hub.answers[in_use]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(hub.run, began + 80)
        await trio.sleep(began + CACHED_SECONDS)
        hub.answers[in_use] = {name: it for name, it in working.items() if it is not REAL}

        await trio.sleep(60 - CACHED_SECONDS)
        assert [*hub.failed] == [Upstream("", in_use)]

        hub.answers[in_use] = working
        await trio.sleep(2 * ROUND_SECONDS)
        assert not hub.failed


async def test_a_silent_spare_is_known_without_waiting_for_its_turn(autojump_clock, monkeypatch):
    hub = Hub(monkeypatch, 4)
    await hub.run(10)
    hub.answers[hub.dns.upstreams[3]] = {}

    await hub.run(15)

    assert hub.failed == {Upstream("", hub.dns.upstreams[3]): "does not answer"}


@pytest.mark.parametrize(
    ("outside", "grade"),
    [
        ((DENIED, DENIED, DENIED), Grade.ANSWERS),
        ((DENIED, DENIED, REAL), Grade.RESOLVES),
        ((EMPTY, EMPTY, EMPTY), Grade.RESOLVES),
        ((BLOCKED, SERVFAIL, SERVFAIL), Grade.ANSWERS),
    ],
)
async def test_denying_all_outside_names_is_no_resolving(
    autojump_clock, monkeypatch, outside, grade
):
    hub = Hub(monkeypatch, 1, outside)
    await hub.run(1)
    assert [each.grade for each in hub.found.values()] == [grade]

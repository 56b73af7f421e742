"""A last day is a calendar day, through outages and beside wrong clocks."""

from random import Random
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve

from nefia.hub.people import timekeeper
from nefia.node.monitors.clock_skew import AgreedTime
from nefia.state.records import CalendarPhase
from nefia.state.tunnels import calendar
from tests.hub.actions.office import HOUR, Office, new_key, refused
from tests.hub.actions.restoring import restore, save
from tests.node.cluster import Cluster
from tests.node.conftest import quiet_cluster  # noqa: F401
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

START = 1_790_000_000
DAY = 24 * HOUR
YEAR = 365 * DAY
NODES = ("n1", "n2", "n3")
NOTICED_SECONDS = 25
"""The members have exchanged their times again, and the leader has looked at them."""
SETTLING_SECONDS = 60
PRECISION_SECONDS = 15
AGREED_MS = timekeeper._agreed_ms
"""Other offices have no time of day."""


class Clocks:
    """The true time, and how far each node's wall clock is ahead of it."""

    def __init__(self, office: Office) -> None:
        self.office = office
        self.ahead: dict[str, float] = {}
        self.skipped = 0.0

    def now(self) -> float:
        return START + trio.current_time() + self.skipped

    def utc_ms(self, node: str) -> int:
        return round(1000 * (self.now() + self.ahead.get(node, 0)))

    async def outage(self, seconds: float, returning=NODES) -> None:
        cluster = self.office.cluster
        for node in [*cluster.up]:
            cluster.crash(node)
        self.skipped += seconds
        for node in returning:
            await cluster.restart(node)
        await cluster.new_leader()
        await trio.sleep(1)

    async def set(self, **ahead: float) -> None:
        self.ahead = ahead
        await trio.sleep(NOTICED_SECONDS)

    def cluster_seconds(self) -> float:
        node = self.office.cluster.up[self.office.cluster.leader].node
        return node.replica.cluster_ms(trio.current_time()) / 1000

    def ends(self) -> dict[str, float]:
        """Return the true time at which each device, person and invitation expires."""
        tunnels = self.office.tunnels
        offset = self.now() - self.cluster_seconds()
        tables = tunnels.table, tunnels.people, tunnels.grants.table
        records = [each for table in tables for each in table.records.values()]
        return {it.name: it.expires_ms / 1000 + offset for it in records if it.expires_ms}


@pytest.fixture
def clocks(unformed: Office, monkeypatch) -> Clocks:
    clocks = Clocks(unformed)
    note = AgreedTime.note
    init = AgreedTime.__init__

    def with_own_clock(self, raft, health, clock, _):
        init(self, raft, health, clock, lambda: clocks.utc_ms(raft.node_id))

    def with_peers_clock(self, welcome):
        note(self, SimpleNamespace(node_id=welcome.node_id, utc_ms=clocks.utc_ms(welcome.node_id)))

    monkeypatch.setattr(AgreedTime, "__init__", with_own_clock)
    monkeypatch.setattr(AgreedTime, "note", with_peers_clock)
    monkeypatch.setattr(timekeeper, "_agreed_ms", AGREED_MS)
    monkeypatch.setattr(calendar, "SETTLING_MS", SETTLING_SECONDS * 1000)
    return clocks


@pytest.fixture
async def office(clocks: Clocks, unformed: Office, quiet_cluster: Cluster) -> Office:  # noqa: F811
    unformed.cluster = quiet_cluster
    await trio.sleep(NOTICED_SECONDS)
    return unformed


async def add(office: Office, name: str, seconds: int) -> None:
    await office.tunnel("add", name=name, public_key=new_key(), expires=f"{seconds}s")


async def add_guest(office: Office, name: str, seconds: int) -> None:
    await office.tunnel("add", name=f"of-{name}", public_key=new_key(), owner=name)
    await office.ask("person_set", who=name, expires=f"{seconds}s")


async def invite(office: Office, name: str, seconds: int):
    return await office.invite(name, owner=f"Owner {name}", valid=f"{seconds}s")


def as_before(ends: dict[str, float]):
    return pytest.approx(ends, abs=PRECISION_SECONDS)


async def test_an_outage_moves_no_date_and_leaves_cluster_time_alone(office, clocks):
    await add(office, "till", 30 * DAY)
    await add_guest(office, "Gina", 10 * DAY)
    await invite(office, "tablet", 7 * DAY)
    ends = clocks.ends()
    assert ends.keys() == {"till", "Gina", "tablet"}

    await clocks.outage(2 * DAY)

    assert clocks.ends() == as_before(ends)
    assert clocks.cluster_seconds() < HOUR
    events = (await office.ask("history"))["events"]
    assert [it["data"] for it in events if it["code"] == "expiries_brought_forward"] == [
        {"outage": "2d"}
    ]


@pytest.mark.release
async def test_a_last_day_within_the_outage_ends_access_and_deletes_no_key(office, clocks):
    await add_guest(office, "Gina", DAY)
    invited = await invite(office, "tablet", DAY)
    key = (await office.peer("of-Gina"))["public_key"]

    await clocks.outage(2 * DAY)

    assert (await office.peer("of-Gina"))["state"] == "expired"
    with refused("bad_link"):
        await invited.use()
    await office.ask("person_set", who="Gina", expires="1d")
    laptop = await office.peer("of-Gina")
    assert (laptop["state"], laptop["public_key"]) == ("active", key)


@pytest.mark.release
async def test_clocks_that_are_set_without_an_outage_end_nothing(office, clocks):
    await add(office, "till", DAY)
    ends = clocks.ends()

    await clocks.set(n1=YEAR, n2=YEAR, n3=YEAR)
    await office.fail_over()
    await trio.sleep(NOTICED_SECONDS)

    assert clocks.ends() == as_before(ends)


@pytest.mark.release
async def test_a_jump_after_the_clocks_have_settled_is_no_part_of_the_outage(office, clocks):
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    await clocks.outage(DAY)
    await trio.sleep(SETTLING_SECONDS + NOTICED_SECONDS)

    await clocks.set(n1=YEAR, n2=YEAR, n3=YEAR)

    assert clocks.ends() == as_before(ends)


@pytest.mark.release
async def test_it_waits_for_a_majority_and_spares_what_is_set_meanwhile(office, clocks):
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    clocks.ahead = {"n1": YEAR}

    await clocks.outage(2 * DAY, returning=("n1", "n2"))
    assert clocks.ends() == as_before({"till": ends["till"] + 2 * DAY})
    await add(office, "visitor", 8 * HOUR)
    ends["visitor"] = clocks.now() + 8 * HOUR
    await office.cluster.restart("n3")
    await trio.sleep(NOTICED_SECONDS)

    assert clocks.ends() == as_before(ends)


@pytest.mark.parametrize(
    ("behind", "until_ntp"),
    [(2 * DAY, 10), (20 * YEAR, 2 * SETTLING_SECONDS)],
    ids=["at the shutdown", "flat battery"],
)
@pytest.mark.release
async def test_all_clocks_boot_in_the_past_until_ntp_answers(office, clocks, behind, until_ntp):
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    clocks.ahead = dict.fromkeys(NODES, -behind)

    await clocks.outage(2 * DAY)
    await trio.sleep(until_ntp)
    await clocks.set()

    assert clocks.ends() == as_before(ends)


@pytest.mark.release
async def test_clocks_that_stay_behind_are_believed_in_the_end(office, clocks, monkeypatch):
    monkeypatch.setattr(calendar, "UNMEASURED_MS", 10_000)
    await clocks.set(n1=YEAR, n2=YEAR, n3=YEAR)
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    clocks.ahead = {}
    await clocks.outage(0)
    await trio.sleep(NOTICED_SECONDS)

    await clocks.outage(2 * DAY)

    assert clocks.ends() == as_before(ends)


@pytest.mark.release
async def test_the_next_leader_makes_up_for_what_the_first_has_missed(office, clocks, monkeypatch):
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    with monkeypatch.context() as patch:
        patch.setattr(timekeeper, "_tell_time", lambda *_, **__: trio.Event().wait())
        await clocks.outage(2 * DAY)
        office.cluster.crash(first := office.cluster.leader)

    await office.cluster.new_leader(first)
    await trio.sleep(1)

    assert clocks.ends() == as_before(ends)


@pytest.mark.release
async def test_a_restore_that_raises_cluster_time_is_no_outage(office, clocks):
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    clocks.ahead = {"n1": YEAR}
    await clocks.outage(2 * DAY, returning=("n1", "n2"))
    (kind, counters), *records = save(office)

    await restore(office, [(kind, evolve(counters, time_ms=1000 * YEAR)), *records])
    await office.cluster.restart("n3")
    await trio.sleep(NOTICED_SECONDS)

    assert clocks.cluster_seconds() > YEAR
    assert clocks.ends() == as_before(ends)


@pytest.mark.release
async def test_the_devices_of_an_old_snapshot_keep_their_dates(office, clocks, nursery):
    await add(office, "till", 30 * DAY)
    ends = clocks.ends()
    saved = save(office)
    for node in NODES:
        office.cluster.crash(node)
    clocks.skipped += 9 * DAY
    office.cluster = Cluster(nursery)
    await office.cluster.form("new")

    await restore(office, saved, "fill")
    await trio.sleep(NOTICED_SECONDS)

    assert clocks.ends() == as_before(ends)


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(12), landing=1))
async def test_no_outage_and_no_minority_of_wrong_clocks_moves_a_date(office, clocks, seed):
    random = Random(seed)
    promised: dict[str, float] = {}
    may_be_late: set[str] = set()
    """What is set between two outages, while no majority agrees, is left as it is."""
    unmeasured: set[str] = set()

    for step in range(12):
        match random.choice(["set", "set", "outage", "outage", "clock", "failover", "pause"]):
            case "set":
                kind = random.choice([add, add_guest, invite])
                seconds = random.randint(1, 30) * DAY
                await kind(office, f"a{step}", seconds)
                promised[f"a{step}"] = clocks.now() + seconds
                if calendar.calendar_of(office.tunnels).phase is CalendarPhase.UNMEASURED:
                    unmeasured.add(f"a{step}")
            case "outage":
                may_be_late |= unmeasured
                seconds = random.choice([0, 26 * 60, 2 * DAY, 9 * DAY])
                await clocks.outage(seconds, returning=random.sample(NODES, random.choice([2, 3])))
            case "clock":
                await clocks.set(**{random.choice(NODES): random.choice([-YEAR, -HOUR, DAY, YEAR])})
            case "failover" if len(office.cluster.up) == len(NODES):
                await office.fail_over()
            case "pause":
                await trio.sleep(SETTLING_SECONDS)
        await office.cluster.new_leader()
        for name, end in clocks.ends().items():
            assert end > promised[name] - PRECISION_SECONDS, (name, "ends early")

    for node in {*NODES} - office.cluster.up.keys():
        await office.cluster.restart(node)
    await trio.sleep(NOTICED_SECONDS)
    ends = clocks.ends()
    for name in promised.keys() - may_be_late:
        if promised[name] > clocks.now():
            assert ends[name] == pytest.approx(promised[name], abs=PRECISION_SECONDS), name
        else:
            assert ends.get(name, 0) < clocks.now() + PRECISION_SECONDS, (name, "still works")
    assert not any(each.is_removed for each in office.tunnels.table.records.values())
    await office.cluster.until(office.cluster.is_calm)
    assert len(office.cluster.digests()) == 1

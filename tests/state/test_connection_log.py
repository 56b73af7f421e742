"""The connection log follows the sightings, within its bounds."""

from random import Random

import pytest

from nefia.api.hub.connection_log import ENTRIES_A_DAY, SILENT_SECONDS
from nefia.state import commands
from nefia.state.records import Identity, LoggedConnection, PeerSighting, Refusal
from nefia.state.restore import steps
from nefia.state.tunnels import connection_log
from tests.state.peers import key
from tests.state.state_driver import DAY_MS, HOUR_MS, Driver

pytestmark = pytest.mark.slow

LAPTOP = key("laptop")
ANNA = Identity.local("Anna")
HOME = "203.0.113.9:51820"
TRAIN = "[2001:db8::7]:40112"


class Hub(Driver):
    def add(self, name):
        self.do(commands.AddTunnelPeerV4("wg0", name, key(name), networks=("10.8.0.0/24",)))

    def sight(self, endpoint=HOME, *, after_seconds=120, public_key=LAPTOP):
        self.wait(after_seconds * 1000)
        sighting = PeerSighting("wg0", public_key, endpoint, self.now_ms // 1000)
        self.do(commands.RecordSightings((sighting,)))
        return sighting.handshake

    def entries(self):
        records = (record for _, record in self.machine.snapshot_records())
        return [record for record in records if isinstance(record, LoggedConnection)]

    def spans(self):
        return [(it.endpoint, it.first_handshake, it.last_handshake) for it in self.entries()]


@pytest.fixture
def hub():
    made = Hub()
    made.add("laptop")
    made.do(commands.SetLogRetention(30 * DAY_MS))
    return made


def test_nothing_is_logged_until_somebody_asks_for_it():
    hub = Hub()
    hub.add("laptop")
    hub.sight()
    assert hub.entries() == []
    assert hub.machine.next_expiry_ms() is None


def test_a_move_and_a_silence_each_begin_an_entry_but_another_port_does_not(hub):
    first = hub.sight()
    hub.sight("203.0.113.9:1")
    last = hub.sight(after_seconds=SILENT_SECONDS)
    moved = hub.sight(TRAIN)
    back = hub.sight(TRAIN, after_seconds=SILENT_SECONDS + 1)
    assert hub.spans() == [(HOME, first, last), (TRAIN, moved, moved), (TRAIN, back, back)]


def test_an_entry_keeps_the_person_and_address_of_its_time(hub):
    hub.sight()
    hub.do(commands.ChangePerson(ANNA, "Anna"))
    hub.do(commands.AssignDevice("wg0", LAPTOP, ANNA))
    hub.sight()
    hub.do(commands.RemoveTunnelPeerV4("wg0", "laptop", LAPTOP))
    hub.sight("")
    assert [(it.name, it.addresses, it.identity, it.person_name) for it in hub.entries()] == [
        ("laptop", ("10.8.0.1/32",), None, ""),
        ("laptop", ("10.8.0.1/32",), ANNA, "Anna"),
    ]


def test_the_entries_follow_a_person_to_a_new_issuer(hub):
    moved = Identity("https://new.example.com", "7")
    hub.do(commands.ChangePerson(ANNA, "Anna"))
    hub.do(commands.AssignDevice("wg0", LAPTOP, ANNA))
    hub.sight()
    hub.do(commands.MovePerson(ANNA, moved, "Anna"))
    assert [it.identity for it in hub.entries()] == [moved]


def test_a_new_key_takes_over_the_entries(hub):
    hub.sight()
    hub.do(commands.RotateTunnelKey("wg0", key("new"), LAPTOP))
    hub.sight(TRAIN, public_key=key("new"))
    assert [(it.public_key, it.endpoint) for it in hub.entries()] == [
        (key("new"), HOME),
        (key("new"), TRAIN),
    ]


@pytest.mark.parametrize(
    ("kind", "entries"), [(commands.RecordSightings, 1), (commands.RecordSightingsV7, 2)]
)
def test_a_new_key_begins_an_entry_from_level_7_on(hub, kind, entries):
    handshake = hub.sight()
    hub.do(commands.RotateTunnelKey("wg0", key("new"), LAPTOP))
    for seconds in (10, 130):
        hub.do(kind((PeerSighting("wg0", key("new"), HOME, handshake + seconds),)))
    assert len(hub.entries()) == entries


def test_an_entry_is_deleted_when_its_retention_ends(hub):
    hub.sight()
    assert hub.machine.next_expiry_ms() == hub.now_ms + 30 * DAY_MS
    hub.wait(30 * DAY_MS - 1)
    hub.do(commands.AdvanceTime())
    assert len(hub.entries()) == 1
    hub.wait(1)
    hub.do(commands.AdvanceTime())
    assert hub.entries() == []


def test_a_shorter_retention_and_switching_off_delete_entries(hub):
    hub.sight()
    hub.sight(TRAIN, after_seconds=7200)
    hub.do(commands.SetLogRetention(HOUR_MS))
    hub.do(commands.AdvanceTime())
    assert [it.endpoint for it in hub.entries()] == [TRAIN]
    hub.do(commands.SetLogRetention(0))
    hub.sight()
    assert hub.entries() == []
    assert hub.machine.tunnels.connection_log.footprint_bytes == 0


@pytest.mark.parametrize(
    ("kind", "revived"), [(commands.SetLogRetention, True), (commands.SetLogRetentionV7, False)]
)
@pytest.mark.parametrize("shorter_ms", [0, HOUR_MS])
def test_a_longer_retention_revives_nothing(hub, monkeypatch, kind, revived, shorter_ms):
    for _ in range(20):
        hub.sight(after_seconds=7200)
    hub.wait(HOUR_MS)
    monkeypatch.setattr(connection_log, "DELETED_AT_ONCE", 3)
    hub.do(kind(shorter_ms))
    while isinstance(hub.do(kind(30 * DAY_MS), "request"), Refusal):
        assert hub.machine.tunnels.connection_log.retention_ms == shorter_ms
    assert bool(hub.entries()) == revived


def test_only_that_persons_entries_are_erased(hub, monkeypatch):
    monkeypatch.setattr(connection_log, "DELETED_AT_ONCE", 3)
    hub.sight()
    hub.do(commands.ChangePerson(ANNA, "Anna"))
    hub.do(commands.AssignDevice("wg0", LAPTOP, ANNA))
    for _ in range(5):
        hub.sight(after_seconds=7200)
    erasures = [hub.do(commands.EraseConnections(ANNA)) for _ in range(3)]
    assert [(it.matched, it.affected) for it in erasures] == [(5, 3), (2, 2), (0, 0)]
    assert [it.identity for it in hub.entries()] == [None]
    assert hub.restored().digest() == hub.machine.digest()


def test_a_device_cannot_push_its_own_past_out_of_the_log(hub, monkeypatch):
    monkeypatch.setattr(connection_log, "ENTRIES_OF_A_DEVICE", 50)
    hub.sight()
    hub.wait(7 * DAY_MS)
    for number in range(200):
        last = hub.sight(f"198.51.100.{number}:1", after_seconds=2)
    past, *today = hub.entries()
    assert past.endpoint == HOME
    assert [it.is_merged for it in today] == [False] * (ENTRIES_A_DAY - 1) + [True]
    assert today[-1].last_handshake == last

    for _ in range(60):
        hub.sight(TRAIN, after_seconds=7200)
    assert len(hub.entries()) == 50


def test_the_log_leaves_most_of_a_small_state_to_other_work(hub):
    hub.do(commands.SetStateLimit(1 << 20))
    for _ in range(200):
        last = hub.sight(after_seconds=7200)
    assert 0.9 < hub.machine.tunnels.connection_log.footprint_bytes / (1 << 17) <= 1
    assert hub.entries()[-1].last_handshake == last


def test_a_restore_changes_neither_the_entries_nor_the_retention(hub):
    hub.sight()
    saved = list(hub.machine.snapshot_records())
    hub.sight(TRAIN)
    hub.do(commands.SetLogRetention(DAY_MS))
    before = hub.entries()
    for step in steps("restore", saved, 1):
        hub.do(step)
    assert hub.machine.replaced == 1
    assert hub.entries() == before
    assert hub.machine.tunnels.connection_log.retention_ms == DAY_MS


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(3))
def test_every_sighting_is_covered_and_a_snapshot_continues_alike(hub, seed):
    random = Random(seed)
    hub.add("phone")
    keys = {"laptop": LAPTOP, "phone": key("phone")}
    sighted = []
    twin = Hub(hub.restored(), hub.now_ms)
    for step in range(300):
        name = random.choice(sorted(keys))
        if random.random() < 0.05:
            rotation = commands.RotateTunnelKey("wg0", key(f"key {step}"), keys[name])
            keys[name] = rotation.public_key
            hub.do(rotation)
            twin.do(rotation)
            twin = Hub(twin.restored(), twin.now_ms)
        endpoint = random.choice((HOME, HOME, TRAIN))
        gap = random.choice((2, 120, 120, 400, 5000))
        for each in (twin, hub):
            handshake = each.sight(endpoint, after_seconds=gap, public_key=keys[name])
        sighted.append((name, endpoint, handshake))
    assert twin.machine.digest() == hub.machine.digest()

    entries = hub.entries()
    for name, endpoint, handshake in sighted:
        own = [it for it in entries if it.public_key == keys[name]]
        [entry] = [it for it in own if it.first_handshake <= handshake <= it.last_handshake]
        assert entry.endpoint == endpoint or entry.is_merged

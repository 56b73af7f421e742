"""Which changes of a peer's counters mean that somebody works with it."""

import pytest

from nefia.hub.link.device import PeerStatus
from nefia.hub.link.working_devices import MAX_WORKING, WORKING_SECONDS, WorkingDevices


def reading(key="laptop", *, received=0, sent=0, handshake=1):
    peer = PeerStatus(
        public_key=key,
        endpoint="192.0.2.7:1",
        latest_handshake=handshake,
        received_bytes=received,
        sent_bytes=sent,
    )
    return {key: peer}


@pytest.mark.parametrize(
    ("after", "is_working"),
    [
        pytest.param(reading(received=32, sent=32), False, id="keepalives"),
        pytest.param(reading(received=148 + 64, sent=92, handshake=2), False, id="new session"),
        pytest.param(reading(sent=4 * 148), False, id="unanswered calls"),
        pytest.param(reading(received=64), True, id="the smallest ping"),
        pytest.param(reading(received=148 + 128, handshake=2), True, id="a key in a new session"),
        pytest.param(reading(sent=1452), True, id="a stream to the device"),
    ],
)
def test_only_data_counts(after, is_working):
    working = WorkingDevices()
    working.update(reading(), after, now=3)
    assert working.keys(now=3) == (["laptop"] if is_working else [])


def test_a_device_is_idle_again_after_a_while():
    working = WorkingDevices()
    working.take(["laptop"], now=0)
    working.update(reading(), reading(), now=3)
    assert working.keys(now=WORKING_SECONDS - 1) == ["laptop"]
    assert working.keys(now=WORKING_SECONDS + 1) == []


def test_a_standby_keeps_the_leaders_order():
    working = WorkingDevices()
    keys = [f"phone-{n}" for n in range(MAX_WORKING)]
    working.take(keys, now=0)
    assert working.keys(now=30) == keys


def play(bytes_in, devices, seconds):
    """Read the link every 3 s. `bytes_in(key, second)` is what a device sends in that second."""
    working = WorkingDevices()
    before = {}
    totals = dict.fromkeys(devices, 0)
    for now in range(3, seconds, 3):
        after = {}
        for key in devices:
            totals[key] += sum(bytes_in(key, second) for second in range(now - 3, now))
            after |= reading(key, received=totals[key])
        working.update(before, after, now)
        before = after
        yield now, working.keys(now)


@pytest.mark.parametrize("interval", [3, 5, 10])
def test_unattended_laptops_displace_neither_a_busy_device_nor_a_typist_who_reads(interval):
    def bytes_in(key, second):
        if key == "busy":
            return 5000
        if key == "typist":
            return 1000 if second % 20 < 4 else 0
        return 96 if second % interval == key % interval else 0

    for now, keys in play(bytes_in, [*range(300), "typist", "busy"], seconds=90):
        assert now < 24 or keys == ["busy", "typist"]


def test_one_download_does_not_outrank_steady_work_for_long():
    def bytes_in(key, second):
        if key == "typist":
            return 1000
        return 10**8 if second == 10 else 0

    *_, (_, keys) = play(bytes_in, ["download", "typist"], seconds=16)
    assert keys == ["typist", "download"]


def test_more_busy_devices_than_the_list_holds_still_fill_it():
    *_, (_, keys) = play(lambda _key, _second: 5000, range(2 * MAX_WORKING), seconds=16)
    assert len(keys) == MAX_WORKING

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


def test_the_newest_traffic_displaces_the_oldest():
    working = WorkingDevices()
    earlier = [f"phone-{n}" for n in range(MAX_WORKING)]
    working.take(earlier, now=0)
    working.update(reading(), reading(received=64), now=3)
    assert working.keys(now=3) == ["laptop", *earlier[:-1]]

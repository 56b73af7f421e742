"""The saved snapshot of format 1, which has every kind of record, can still be read.

The file is never written again.
"""

import pytest

from nefia.state.commands import AckTask, AddTunnelPeer, ApplicationCommand, RecordEvent, Remember
from nefia.state.records import Record
from nefia.storage.snapshot.backup import opened, summarize
from tests import ROOT
from tests.state.state_driver import Driver
from tests.state.words import Words
from tests.storage.sample_snapshots import FORMAT_1_KINDS, described

pytestmark = pytest.mark.slow


def state() -> tuple[Record, ...]:
    """Return a state with all kinds of records of format 1."""
    driver = Driver.of(Words)
    driver.open()
    driver.push(key="once")
    driver.push(request_id="r-1")
    driver.do(AckTask("1", driver.claim().token, b"null"))
    driver.do(RecordEvent("elected", "node-1", 1, "it timed out", "", 1_790_000_000_000))
    driver.do(Remember("wg0", "key=", "192.0.2.7:51820"))
    driver.do(AddTunnelPeer("wg0", "laptop", "A" * 43 + "=", ("10.77.0.2/32",)))
    driver.do(ApplicationCommand(Words.name, b"one"))
    return tuple(record for _, record in driver.machine.snapshot_records())


FORMAT_1 = ROOT / "fixtures" / "snapshots" / "format-1.snapshot"


def test_format_1_can_be_read() -> None:
    info = summarize(FORMAT_1).info
    assert info.described == described(90)
    assert {each.kind for each in info.kinds} == FORMAT_1_KINDS
    with opened(FORMAT_1) as (_, records):
        assert tuple(each for _, each in records) == state()

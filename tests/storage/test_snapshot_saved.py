"""Saved snapshots of every format version can still be read.

`python -m tests.storage.test_snapshot_saved` (from the project's root) writes the one of the
present version anew; those of older versions stay as they are.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from nefia.state.commands import AckTask, AddTunnelPeer, ApplicationCommand, RecordEvent, Remember
from nefia.state.records import KINDS, Record
from nefia.storage.snapshot_format import (
    SNAPSHOT_FORMAT,
    Encoder,
    Sealer,
    encode_metadata,
    kind_of,
)
from nefia.storage.snapshot_saved import opened, verify
from tests import ROOT
from tests.state.state_driver import Driver
from tests.state.words import Words
from tests.storage.snapshots_made import described


def state() -> tuple[Record, ...]:
    """One that has all kinds of records."""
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


FIXTURES = ROOT / "fixtures" / "snapshots"


def fixture(version: int) -> Path:
    return FIXTURES / f"format-{version}.snapshot"


def record() -> None:
    encoder, sealer = Encoder((kind_of(each), each) for each in state()), Sealer()
    data = sealer.seal(encoder.next_chunk())
    info = sealer.info(described(90), encoder.kinds)
    FIXTURES.mkdir(exist_ok=True)
    fixture(SNAPSHOT_FORMAT).write_bytes(encode_metadata(info) + data)


@pytest.mark.parametrize("version", range(1, SNAPSHOT_FORMAT + 1))
def test_every_format_can_be_read(version: int) -> None:
    info = verify(fixture(version))
    assert info.described == described(90)
    assert {each.kind for each in info.kinds} == set(KINDS)
    with opened(fixture(version)) as (_, records):
        assert tuple(each for _, each in records) == state()


if __name__ == "__main__":
    record()

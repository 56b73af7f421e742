"""Today's code reads each release's data as that release meant it."""

import lzma
from hashlib import sha256

import msgspec
import pytest

from nefia.state import codec
from nefia.state.commands import Change
from nefia.state.machine import Machine
from nefia.state.migrations import lost_defaults
from nefia.state.records import Calendar, ClaimMapping, Session, Task
from nefia.state.restore import steps
from nefia.state.tunnels import rule
from nefia.storage.file_store import open_store
from nefia.storage.snapshot.backup import newest_in
from tests.releases import FIXTURES, RELEASES, data
from tests.releases.record import NODES

pytestmark = pytest.mark.slow

CHECKSUMS = {
    "e82f0cb": "d7722bc6b702a0dc806bb0f7582bffe89b1c37a2090331ea48e8159c3d7fadd5",
    "c22b662": "610eadad50888663b4de8aae31b0a94ab89ec2f470709e72913271ea6958b251",
    "6a9db37": "90be9f449e6213e267399b17cb79d63c35ec2709d2849fb953ffa829a1c56879",
    "83fbd0e": "dd82b8ae7db7dc0f6285c39d896b407ee3592921b0d55a0cc325d0fd6915e2f8",
    "bda0c91": "2d7ea00d84819ae12051fa947a9cfb153fd92605524feb75876e9246c3efd427",
    "7d08af8": "2672b84a83e30e3597ec84f60a92acad580a24bdc726be7fe8183e5f0dfafe04",
    "fbd323d": "3d08bae865379c6f20bf9d06090d0e293813250418afeaf2a72f436149b47918",
    "03be83a": "b8d5c9a0805bd3d15136a76761aa6b41f457c5a59519a93da77113f3035ea444",
    "1c2f50d": "73a1d1d40b252c25e527481a84bb355e415fec4fca4f89862d726f2f7b1dcaeb",
    "d02d434": "59c0a6f2b041bdbcbfdbf4407631dab5483c204a320ffedcca0bef772cc1d9ee",
    "c0ae07d": "32c897a24ad286ba05c7cb5d5847693d7f2e5cdec88b5a4f9581b2a28aefad37",
    "3e5d720": "f46bb1c6f76e8ca5cc7fc126878b8a4b1d918a7e4b6c92eb45ca08f3c1b8baef",
}

each_release = pytest.mark.parametrize("release", RELEASES)


@each_release
def test_the_fixtures_were_not_written_again(release):
    content = b"".join(path.read_bytes() for path in sorted((FIXTURES / release).iterdir()))
    assert sha256(content).hexdigest() == CHECKSUMS[release]


def stories(release):
    return lzma.decompress((FIXTURES / release / "stories.msgpack.xz").read_bytes())


@each_release
def test_entries_make_the_state_that_they_made_in_their_release(release):
    assert data.check_stories(stories(release), data.batch_byte(release)) == 36


def test_later_bounds_in_bytes_do_not_apply_to_format_3_entries(monkeypatch):
    monkeypatch.setattr("nefia.state.queue.attempts.MAX_GROWN_TASKS_BYTES", 0)
    monkeypatch.setattr("nefia.state.sessions.MAX_SESSIONS_BYTES", 0)
    monkeypatch.setattr("nefia.state.deduplication.MAX_REQUESTS_BYTES", 0)
    assert data.check_stories(stories("e82f0cb"), codec.FORMAT3_BATCH_BYTE) == 36


def test_todays_rules_would_make_another_state_of_format_3_entries():
    with pytest.raises(AssertionError, match="after entry"):
        data.check_stories(stories("e82f0cb"), codec.BATCH_BYTE)


@each_release
async def test_every_node_arrives_at_the_state_of_the_saved_snapshot(release, tmp_path):
    """Each starts from its own snapshot and log, and gets the rest from the leader's log."""
    data.unpack(release, tmp_path)
    for node in NODES:
        await (await open_store(tmp_path / node / "cluster", node)).close()
    leader, compacted, lagging = (data.stored_in(tmp_path / node / "cluster") for node in NODES)
    saved = data.machine_of(FIXTURES / release / "saved.snapshot")
    assert leader.last_index >= saved.applied_index + 2
    assert lagging.last_index < compacted.first_index < compacted.last_index == saved.applied_index
    committed = tuple(entry for entry in leader.tail if entry.index <= saved.applied_index)
    assert lagging.tail + compacted.tail == tuple(
        entry for entry in committed if not lagging.last_index < entry.index < compacted.first_index
    )
    middle = data.machine_of(newest_in(tmp_path / "node-2" / "cluster"))
    for machine in (data.replay(Machine(), committed), data.replay(middle, compacted.tail)):
        assert data.records_of(machine) == data.records_of(saved)
        assert machine.digest() == saved.digest()


@each_release
def test_the_saved_snapshot_restores_every_session_task_and_token(release):
    saved, restored = data.machine_of(FIXTURES / release / "saved.snapshot"), Machine()
    restore = steps("restore", saved.snapshot_records(), 1)
    restored.apply(1, [Change(1, "", step) for step in restore])

    def held(machine, kind):
        return [record for record in data.records_of(machine) if isinstance(record, kind)]

    assert held(restored, Session | Task) == held(saved, Session | Task)
    listed = data.answers(release)
    assert [each.id for each in held(restored, Session)] == [s["id"] for s in listed["sessions"]]
    assert [(each.id, each.state, each.token) for each in held(restored, Task)] == [
        (task["id"], task["state"], task["token"]) for task in listed["tasks"]
    ]


def stored_states(release):
    sources = [data.machine_of(FIXTURES / release / "saved.snapshot")]
    for story in msgspec.msgpack.decode(stories(release)):
        held = next(records for _, records in reversed(story) if records)
        records = [codec.RECORDS.decode(each) for each in held]
        sources.append(Machine.from_records((each.stored.kind, each) for each in records))
    return sources


@each_release
def test_the_upgrade_leaves_each_device_its_state_its_group_and_its_expiry(release):
    def terms(machine):
        tunnels = machine.tunnels
        people = tunnels.people.records
        return {
            place: rule.terms(peer, tunnels.profiles.of(*place), people, machine.time_ms)
            for place, peer in tunnels.table.records.items()
        }

    for machine in stored_states(release):
        before = terms(machine)
        lost_defaults.end(machine.tunnels)
        assert terms(machine) == before
        assert not machine.tunnels.of(ClaimMapping).records


@each_release
def test_a_snapshot_fills_a_new_cluster_with_its_whole_vpn(release):
    sources = stored_states(release)

    def vpn(machine):
        """The calendar counts the time since the snapshot as an outage, so it differs."""
        records = (it for _, it in machine.tunnels.records() if not isinstance(it, Calendar))
        return [it for it in records if it.stored.restore.takes_saved]

    for saved in sources:
        new = Machine()
        fill = steps("restore", saved.snapshot_records(), 1, "fill")
        new.apply(1, [Change(0, "", step) for step in fill])
        assert new.replaced == 1
        assert vpn(new) == vpn(saved)
    assert any(map(vpn, sources)) or release in ("e82f0cb", "c22b662")

"""Each format has a version, so that older code says "newer" and never "corrupt"."""

import json
from io import BytesIO
from typing import get_args

import pytest

from nefia.base.errors import NewerFormat
from nefia.config import load
from nefia.daemon.known_peers import known_peers
from nefia.state import records
from nefia.state.commands import RevokeGrants
from nefia.state.deduplication import RequestCache
from nefia.storage.snapshot import format as snapshot_format
from nefia.storage.snapshot.format import KindSize, SnapshotInfo
from nefia.tls.invitation import EXCHANGE_VERSION, require_version
from tests.releases import RELEASES, data
from tests.releases.record import cluster_of
from tests.storage.sample_snapshots import FORMAT_1_KINDS, described

RELEASED_FORMATS = {
    **dict.fromkeys(("disabled_key", "peer_sighting", "state_limit", "statement"), 2),
    **dict.fromkeys(("peer_profile", "tunnel_defaults", "tunnel_access", "grant"), 3),
    **dict.fromkeys(("person", "sealed_secret", "issued_file", "passkey", "level_5_values"), 4),
    **dict.fromkeys(("unchecked_person", "log_retention", "logged_connection"), 5),
    "level_6_values": 5,
    "period": 6,
    **dict.fromkeys(("unused_names", "tunnel_dns", "device_lifetime"), 7),
    "key_value": 8,
    "slot": 9,
    **dict.fromkeys(("task_retention", "spent_key", "trial", "schedule", "calendar"), 11),
    "detached": 11,
    **{name: 12 for name, kind in records.KINDS.items() if kind.stored.level == 13},
    **dict.fromkeys(("success_block", "redone_task", "host_order", "task_place"), 11),
}


@pytest.mark.parametrize("kind", [*records.KINDS, "level_5_values", "level_6_values"])
def test_the_previous_release_reads_a_snapshot_or_calls_it_newer(kind, monkeypatch):
    info = SnapshotInfo(described(9), (KindSize("counters", 1, 9), KindSize(kind, 1, 9)), 0, b"")
    metadata = snapshot_format.encode_metadata(info)
    assert snapshot_format.read_metadata(BytesIO(metadata), "file") == info
    monkeypatch.setattr(snapshot_format, "SNAPSHOT_FORMAT", 1)
    if kind in FORMAT_1_KINDS:
        assert json.loads(metadata.splitlines()[0])["format"] == 1
        assert snapshot_format.read_metadata(BytesIO(metadata), "file") == info
    else:
        with pytest.raises(NewerFormat, match=f"has format {RELEASED_FORMATS.get(kind, 10)}"):
            snapshot_format.read_metadata(BytesIO(metadata), "file")


def peer(name="laptop", **terms):
    return records.TunnelPeer("wg0", name, "A" * 43 + "=", ("10.8.0.2/32",), **terms)


def request(peer):
    return records.Request("id", b"", 0, records.TunnelOutcome(peer, True))


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (peer(), 1),
        (request(peer()), 1),
        (peer("Jürgen"), 2),
        (peer(keepalive_seconds=25), 2),
        (request(peer("Jürgen")), 2),
        (records.PeerProfile("wg0", peer().public_key, "Anna"), 3),
        (records.TunnelDefaults("wg0", lifetime_ms=1), 3),
        (records.Grant("0" * 64, records.GrantKind.LINK, "wg0", "Anna"), 3),
        (records.TunnelAccess("wg0"), 3),
        (records.Request("id", b"", 0, records.KvOutcome(7)), 8),
        (records.Slot("s", 1, records.Request("id", b"", 0, records.KvOutcome(7))), 9),
        (records.Slot("s", 1, records.Request("id", b"", 0, records.LeasesOutcome(()))), 10),
        (records.Request("id", b"", 0, records.KvRefusal("not_found", "")), 8),
        (records.Request("id", b"", 0, records.OvertakenOutcome(2, 1, None, (7,))), 11),
        (records.Request("id", b"", 0, records.StoppingOutcome(2, 2, None, (7,))), 11),
    ],
)
def test_a_value_that_the_previous_release_would_call_corrupt_raises_the_format(record, expected):
    written = [(record.stored.kind, record)]
    encoder, sealer = snapshot_format.Encoder(written), snapshot_format.Sealer()
    chunk = sealer.seal(encoder.next_chunk())
    info = sealer.info(described(9), encoder.kinds)
    assert info.format == expected
    assert list(snapshot_format.read_records(BytesIO(chunk), info, "file")) == written


def test_a_request_record_holds_only_outcomes_whose_format_is_known():
    """A new outcome has to raise its snapshot's format: see `Request.level_of_values`."""
    tags = {outcome.__struct_config__.tag for outcome in get_args(records.Outcome)}
    denial = records.Denial.__struct_config__.tag
    assert tags == {1, 2, 3, 4, 5, 6, 10, 12, 13, 20, 21, 105, 112, 113, denial}
    cache = RequestCache(())
    cache.remember("id", RevokeGrants(""), records.Denial("signed_out"), 0)
    assert "id" not in cache


def test_a_join_is_refused_if_the_member_speaks_a_newer_exchange():
    require_version({})
    require_version({"version": EXCHANGE_VERSION})
    with pytest.raises(NewerFormat, match="version 2 of the join exchange"):
        require_version({"version": 2})


@pytest.mark.parametrize("release", RELEASES[1:])
def test_the_members_file_of_a_release_is_read(release, tmp_path):
    data.unpack(release, tmp_path)
    first, *others = cluster_of(release, tmp_path).daemons
    config = load(first.config, state_dir=str(first.state_dir), environ={}, is_root=False)
    assert [(peer.id, peer.address) for peer in known_peers(config)] == [
        (other.node_id, other.address) for other in others
    ]

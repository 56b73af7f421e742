"""Before the upgrade, `config check` names the peers and invitations that need a look."""

from base64 import b64encode
from unittest.mock import Mock

import pytest

from nefia.cli.config.old_daemon import notes_before_upgrade
from nefia.cli.framework import Setup
from nefia.config.schema.services import WireguardConfig
from nefia.state.codec import RECORDS
from nefia.state.records import Identity, KeyValue, TunnelPeer
from tests.cli.fake_daemon import FakeDaemon
from tests.state.peers import key

HELD = (
    TunnelPeer("wg0", "laptop", key("laptop"), ("10.77.0.2/32",)),
    TunnelPeer("wg0", "phone", key("phone"), ("10.77.0.3/32",), is_undone=True),
    KeyValue("cursor", "17", 1),
)
PEER = {"state": "active"}
INVITATION = {"owner": None, "replaces": None, "person": None, "group_in_force": None}


@pytest.mark.parametrize("level", [11, 12])
def test_it_names_them_only_before_the_upgrade(tmp_path, monkeypatch, level):
    monkeypatch.setattr("nefia.cli.hub.feature.forwarding_steps", lambda *_: [])
    setup = Setup()
    setup.state_dir = str(tmp_path)
    config = Mock(services=[WireguardConfig(name="wg0", config=tmp_path / "wg0.conf")])
    page = {"records": [b64encode(RECORDS.encode(each)).decode() for each in HELD], "cursor": None}
    peers = [
        PEER | {"name": "labelled", "owner": "Freddy", "person": None},
        PEER | {"name": "laptop", "owner": "Ann", "person": "a"},
    ]
    stand_in = {"person": Identity.local("for-bob").id, "person_name": "for-bob"}
    invitations = [
        INVITATION | {"name": "groupless", "group_in_force": "(lost)"},
        INVITATION | {"name": "for-bob", "owner": "Bob"} | stand_in,
        INVITATION | {"name": "laptop", "owner": "Ann", "person": "a", "person_name": "Ann"},
    ]
    with FakeDaemon(
        tmp_path,
        status={"feature_level": level},
        snapshot_records=page,
        tunnel_list={"peers": peers, "cursor": None},
        tunnel_invitations={"invitations": invitations, "cursor": None},
    ):
        notes = " ".join(notes_before_upgrade(setup, config))
    for name in ("phone of wg0", "labelled", "groupless", "for-bob"):
        assert (name in notes) == (level == 11)
    assert ("nefia person set WHO --group GROUP" in notes) == (level == 11)
    assert "laptop" not in notes
    assert notes.startswith("Before the upgrade:") == (level == 11)

"""Before the upgrade, `config check` names the peers that a restore of 0.10.0 has undone."""

from base64 import b64encode
from unittest.mock import Mock

import pytest

from nefia.cli.framework import Setup
from nefia.cli.hub.undone_peers import notes_on_undone_peers
from nefia.config.schema.services import WireguardConfig
from nefia.state.codec import RECORDS
from nefia.state.records import KeyValue, TunnelPeer
from tests.cli.fake_daemon import FakeDaemon
from tests.state.peers import key

HELD = (
    TunnelPeer("wg0", "laptop", key("laptop"), ("10.77.0.2/32",)),
    TunnelPeer("wg0", "phone", key("phone"), ("10.77.0.3/32",), is_undone=True),
    KeyValue("cursor", "17", 1),
)


@pytest.mark.parametrize("level", [11, 12])
def test_it_names_them_while_a_restore_could_revive_them(tmp_path, level):
    setup = Setup()
    setup.state_dir = str(tmp_path)
    config = Mock(services=[WireguardConfig(name="wg0", config=tmp_path / "wg0.conf")])
    page = {"records": [b64encode(RECORDS.encode(each)).decode() for each in HELD], "cursor": None}
    with FakeDaemon(tmp_path, status={"feature_level": level}, snapshot_records=page):
        notes = " ".join(notes_on_undone_peers(setup, config))
    assert ("phone of wg0" in notes) == (level == 11)
    assert "laptop" not in notes
    assert notes.startswith("Before the upgrade:") == (level == 11)

"""The daemon's own source of conditions, whose exceptions only become a warning."""

from unittest.mock import AsyncMock

import pytest

from nefia.api.remarks.node import SourceFailed
from nefia.config import ClusterConfig, Config
from nefia.daemon.daemon import Daemon
from nefia.node.cluster.bootstrap import Bootstrapper

pytestmark = pytest.mark.slow


@pytest.mark.release
async def test_a_daemon_without_a_leader_can_say_what_is_wrong(tmp_path, monkeypatch):
    cluster = ClusterConfig(data_dir=tmp_path / "cluster")
    daemon = Daemon(Config(path=None, state_dir=tmp_path, cluster=cluster))
    monkeypatch.setattr(Bootstrapper, "bootstrap", AsyncMock())
    async with daemon.opened() as nursery:
        await daemon.start(nursery)
        assert daemon.node.leader_id is None
        codes = [each.code for each in daemon.node.conditions.current()]
        nursery.cancel_scope.cancel()
    assert SourceFailed.code() not in codes

"""When a daemon loads the hub."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from nefia.base.errors import Conflict
from nefia.config.schema.services import CommandConfig, WireguardConfig
from nefia.daemon import loaded_features
from nefia.daemon.loaded_features import TAKEOVER_SECONDS, LoadedFeatures
from nefia.hub import need
from nefia.hub.gateway import records

COMMAND = object.__new__(CommandConfig)
TUNNEL = object.__new__(WireguardConfig)


@pytest.fixture(autouse=True)
def tables(monkeypatch, tmp_path):
    """A machine without leftovers. The list holds the names of the tables that forward."""
    names = ["filter"]
    monkeypatch.setattr(records, "RECORDS", tmp_path)
    monkeypatch.setattr(
        need.nft, "base_chains", lambda _: [SimpleNamespace(table=n) for n in names]
    )
    return names


def test_a_tunnel_needs_it_and_a_command_does_not():
    assert LoadedFeatures.needed_by([COMMAND]).parts == []
    assert len(LoadedFeatures.needed_by([COMMAND, TUNNEL]).parts) == 1


def test_the_gateway_of_a_killed_daemon_needs_it():
    records.write_record("wg0")
    assert need.is_needed([])


def test_the_access_rules_of_a_killed_daemon_need_it(tables):
    tables.append("nefia_access_copy/wg0")
    assert need.is_needed([COMMAND])


def test_a_reload_loads_it_with_the_first_tunnel():
    features = LoadedFeatures.needed_by([])
    features.load_for([COMMAND])
    assert features.parts == []
    features.load_for([TUNNEL])
    assert len(features.parts) == 1


def test_the_files_of_another_version_are_not_loaded(monkeypatch):
    monkeypatch.setattr(loaded_features, "installed_build_id", lambda: "another")
    features = LoadedFeatures.needed_by([])
    features.load_for([COMMAND])
    with pytest.raises(Conflict, match="files have changed"):
        features.load_for([TUNNEL])


@pytest.mark.parametrize(("state", "seconds"), [("running", 1), ("starting", TAKEOVER_SECONDS)])
async def test_a_request_waits_a_while_for_a_takeover(mock_clock: MockClock, state, seconds):
    service = SimpleNamespace(state="starting")
    node = SimpleNamespace(leads=True, services=SimpleNamespace(status=lambda: [service]))
    features = LoadedFeatures.needed_by([])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(features.load_all, node)
        await wait_all_tasks_blocked()
        assert not trio.to_thread.current_default_thread_limiter().borrowed_tokens
        assert features.parts == []
        service.state = state
        mock_clock.jump(seconds)
    assert len(features.parts) == 1

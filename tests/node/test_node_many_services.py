"""The supervisor's work in the event loop does not grow with the pairs of its services."""

import cProfile
import json
from pathlib import PurePath
from unittest.mock import Mock

import pytest
import trio

from nefia.config import load
from nefia.config.files import users
from nefia.config.schema.services import CommandConfig
from nefia.node.monitors import config_drift
from nefia.node.settings import file_digests
from tests.node.job_site import Site

pytestmark = pytest.mark.slow

COUNT = 30


async def test_members_are_compared_again_only_after_a_change(nodes, monkeypatch):
    await nodes.form("n1", "n2", "n3")
    monitor = nodes.up["n2"].node.drift_monitor
    monitor.update({"services[0].name": "other"})
    await nodes.until(lambda: nodes.up["n1"].node.drift_monitor.warning)
    await trio.sleep(1)
    for name in ("_differing_keys", "_salted"):
        monkeypatch.setattr(config_drift, name, Mock(wraps=getattr(config_drift, name)))
    monitor.update_files({})
    await trio.sleep(2 * config_drift.CHECK_SECONDS)
    assert config_drift._differing_keys.call_count == 0
    assert config_drift._salted.call_count == 0


async def test_a_failure_and_a_reload_look_at_each_services_paths_once(nodes, nursery, monkeypatch):
    configs = [
        CommandConfig(name=f"s{number}", run=("true",), files=(f"/opt/s{number}",))
        for number in range(COUNT)
    ]
    site = await Site(nodes, nursery, *configs).form()
    looks = Mock(wraps=users._paths_named_by)
    monkeypatch.setattr(users, "_paths_named_by", looks)
    compared = []
    is_relative_to = PurePath.is_relative_to
    monkeypatch.setattr(
        PurePath, "is_relative_to", lambda *pair: compared.append(pair) or is_relative_to(*pair)
    )
    site.on_n1["s0"].broken = "it is broken"
    for each in site.on_n1.values():
        each.has_other_files = True
    await site.services.reload("n1", *configs)
    await trio.sleep(1)
    assert len(site.running_on()) == COUNT - 1
    site.on_n1["s0"].has_other_files = True
    await site.services.reload("n1", *configs)
    await trio.sleep(0.1)
    assert looks.call_count == COUNT
    assert len(compared) <= COUNT


def calls_for_the_digests(directory, count):
    """Return how many calls it takes to describe the files of that many services."""
    directory.mkdir()
    services = []
    for number in range(count):
        (listed := directory / f"s{number}").touch()
        keys = {"kind": "command", "run": ["true"], "files": [str(listed)]}
        services.append({"name": f"s{number}", **keys})
    (path := directory / "etc/nefia.yaml").parent.mkdir()
    path.write_text(json.dumps({"services": services}))
    path.chmod(0o600)
    config = load(path, state_dir=str(directory / "state"), environ={}, is_root=True)
    with cProfile.Profile() as profile:
        file_digests(config)
    return sum(each.callcount for each in profile.getstats())


def test_the_search_for_drift_compares_no_pairs_of_services(tmp_path):
    calls_for_the_digests(tmp_path / "first", 1)  # It pays for the lazy imports.
    few = calls_for_the_digests(tmp_path / "few", 20)
    assert calls_for_the_digests(tmp_path / "many", 100) < 7 * few

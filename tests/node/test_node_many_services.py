"""The supervisor's work in the event loop does not grow with the pairs of its services."""

from unittest.mock import Mock

import pytest
import trio

from nefia.config.files import users
from nefia.config.schema.services import CommandConfig
from tests.node.job_site import Site

pytestmark = pytest.mark.slow

COUNT = 30


async def test_a_failure_and_a_reload_look_at_each_services_paths_once(nodes, nursery, monkeypatch):
    configs = [
        CommandConfig(name=f"s{number}", run=("true",), files=(f"/opt/s{number}",))
        for number in range(COUNT)
    ]
    site = await Site(nodes, nursery, *configs).form()
    looks = Mock(wraps=users._paths_named_by)
    monkeypatch.setattr(users, "_paths_named_by", looks)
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

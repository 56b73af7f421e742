"""All nodes agree on the commands that ran before the upgrade, also those that have missed it."""

from unittest.mock import patch

import pytest
import trio

from nefia.config import carried_over
from nefia.config.confinement import is_confined
from nefia.daemon.carrying_over import keep_carried_over
from nefia.linux import landlock
from tests.config.old_node import CLOCK, Node
from tests.node.cluster import Cluster
from tests.node.simulated import at_once

NAMES = ("n1", "n2", "n3")
NEW = CLOCK | {"name": "new", "run": ["true"]}
LATE = CLOCK | {"name": "late", "run": ["false"]}


class Machine(Node):
    def __init__(self, directory):
        directory.mkdir()
        super().__init__(directory)
        self.services = (CLOCK,)
        self.is_behind = False

    async def reload(self):
        self.config = self.load(*self.services)

    def hold(self):
        return "it lacks a version" if self.is_behind else ""

    def confined(self):
        return [each.name for each in self.config.services if is_confined(each)]


@pytest.fixture
async def site(nursery, tmp_path, monkeypatch):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "")
    site = Cluster(nursery)
    site.machines = {name: Machine(tmp_path / name) for name in NAMES}
    with patch("trio.to_thread.run_sync", at_once):
        yield site


async def keep(site, name):
    machine = site.machines[name]
    process = site.up[name]
    await machine.reload()
    arguments = process.node, lambda: machine.config, machine, machine.reload
    site.nursery.start_soon(site.run_in, process, lambda: keep_carried_over(*arguments))


async def test_a_node_that_was_added_by_hand_confines_no_old_command(site):
    await site.form(*NAMES)
    site.machines["n1"].make_data()
    added = site.machines["n3"]
    added.start(CLOCK)
    added.services = CLOCK, NEW
    await keep(site, "n3")
    assert added.confined() == ["clock", "new"]
    await keep(site, "n1")
    await trio.sleep(3)
    assert added.confined() == ["new"]


async def test_a_node_that_was_down_tells_the_old_commands_from_the_new(site):
    await site.form(*NAMES)
    for each in site.machines.values():
        each.make_data()
    site.machines["n1"].services = CLOCK, LATE
    await keep(site, "n1")
    down = site.machines["n3"]
    down.is_behind = True
    await keep(site, "n3")
    await trio.sleep(3)

    down.services = CLOCK, LATE, NEW
    await down.reload()
    down.is_behind = False
    await trio.sleep(3)
    assert down.confined() == ["new"]
    assert carried_over.read(down.config).keys() == {"clock", "late"}

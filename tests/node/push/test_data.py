"""A push of a service that would have to wait for `nefia data accept` is refused."""

from __future__ import annotations

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, NewerFormat
from nefia.state.cluster.data import DataRecord
from tests.config.pushed_files import open_directory as open_directory
from tests.node.push.machines import machines as machines


def add_service(machines, keys):
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        file.write(f"  - {{name: shop, kind: command, run: ['true'], {keys}}}\n")


async def test_each_directory_needs_a_record_of_its_kind_and_all_one_holder(machines):
    async def record(path, holder):
        await machines.up["n1"].node.replica.change(DataRecord("token", holder).stored_for(path))

    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    add_service(machines, "data: [/var/lib/a, /var/lib/b]")
    with pytest.raises(Conflict, match="where /var/lib/a is"):
        await machines.check("n1")
    await record("/var/lib/a", "n1")
    await record("/var/lib/b", "")
    with pytest.raises(Conflict, match="where /var/lib/b is"):
        await machines.check("n1")
    await record("/var/lib/b", "n2")
    with pytest.raises(Conflict, match="one holder"):
        await machines.check("n1")
    await record("/var/lib/b", "n1")
    await machines.check("n1")


async def test_older_members_are_not_pushed_the_keys(machines):
    machines.settings = evolve(machines.settings, features=10)
    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    add_service(machines, "accept_local_data: []")
    with pytest.raises(NewerFormat, match="does not know accept_local_data"):
        await machines.check("n1")

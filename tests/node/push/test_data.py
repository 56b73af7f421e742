"""A push of a service that would have to wait for `nefia data accept` is refused."""

import pytest

from nefia.base.errors import Conflict
from nefia.state.cluster.data import REMOVED, DataRecord, noting_start
from tests.config.pushed_files import open_directory as open_directory
from tests.node.push.machines import machines as machines

pytestmark = pytest.mark.slow


def add_service(machines, keys, name="shop"):
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        file.write(f"  - {{name: {name}, kind: command, run: ['true'], {keys}}}\n")


async def run_services(machines, *names):
    """These machines start none of the services in their files."""
    for each in machines.up.values():
        each.node.member_health.update(services=names)
    await machines.until(lambda: machines.up["n1"].node.member_health.placement.services == names)


@pytest.mark.release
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


@pytest.mark.release
async def test_a_migration_needs_the_holder_of_its_data(machines):
    await machines.form("n1", "n2", "n3")
    await machines.until(lambda: machines.starts)
    await machines.up["n1"].node.replica.change(DataRecord("token", "n3").stored_for("/var/lib/a"))
    add_service(machines, "data: [/var/lib/a], migrate: ['true']")
    await machines.push("n1")
    machines.crash("n3")
    await machines.until(lambda: not machines.up["n1"].node.certificate_of("n3"))
    (machines.directory("n1") / "job.sh").write_text("second")
    await machines.check("n1")  # Another service has changed.

    machines.edit("n1", "first")
    add_service(machines, "data: [/var/lib/a], migrate: ['true', 'again']")
    with pytest.raises(Conflict, match=r"migrate of shop .* n3 has /var/lib/a"):
        await machines.check("n1")


@pytest.mark.release
async def test_a_service_does_not_leave_the_directory_that_it_has_started_on(machines):
    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    node = machines.up["n1"].node
    await node.replica.change(DataRecord("token", "n1").stored_for("/var/lib/a"))
    for keys in ("data: []", "data: [/var/lib/a/]"):
        machines.edit("n1", "first")
        add_service(machines, keys)
        await machines.push("n1")
    layout = {each.name: [] for each in node.services.status()} | {"shop": ["/var/lib/a"]}
    await run_services(machines, *layout)
    for command in noting_start(node.machine.service_lease, layout, "shop"):
        await node.replica.change(command)
    with pytest.raises(Conflict, match="shop has its data in /var/lib/a"):
        await machines.check("n1", rollback_of="1", force=True)

    machines.edit("n1", "first")
    await machines.check("n1")  # The service goes with its data.
    add_service(machines, "accept_local_data: [/var/lib/a]")
    with pytest.raises(Conflict, match="shop has its data in /var/lib/a"):
        await machines.check("n1")
    machines.edit("n1", "first")
    add_service(machines, "data: []", name="store")
    with pytest.raises(Conflict, match="store may be shop under another name") as refused:
        await machines.check("n1")
    assert "removal of shop" in refused.value.hint

    await run_services(machines, *layout.keys() - {"shop"})
    await machines.until(lambda: node.machine.service_lease.remembered(REMOVED))
    await machines.check("n1")


@pytest.mark.parametrize("path", ["/var/lib/a", "/var/lib/a/uploads"])
async def test_no_older_service_takes_a_removed_ones_directory_as_local_data(machines, path):
    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    node = machines.up["n1"].node
    await node.replica.change(DataRecord("token", "n1").stored_for("/var/lib/a"))
    layout = {each.name: [] for each in node.services.status()}
    layout |= {"shop": ["/var/lib/a"], "jobs": []}
    for command in noting_start(node.machine.service_lease, layout, "shop"):
        await node.replica.change(command)
    add_service(machines, "accept_local_data: [/var/lib/ab]", name="jobs")
    await machines.check("n1")
    machines.edit("n1", "first")
    add_service(machines, f"accept_local_data: [{path}]", name="jobs")
    with pytest.raises(Conflict, match="jobs may be shop under another name"):
        await machines.check("n1")

"""A push answers only when the services have seen their new files, since the command then judges
them. Before that, it would take the old version's health or failure for the new one's."""

import pytest

from nefia.provisioning.push.receiver import AWAIT_SECONDS
from tests.config.pushed_files import open_directory  # noqa: F401
from tests.node.push.machines import machines as machines
from tests.node.push.machines import three as three

pytestmark = pytest.mark.release


@pytest.mark.parametrize("source", ["n1", "n2"])
async def test_a_push_waits_while_the_leaders_services_compare_their_files(three, source):
    leader = three.daemons["n1"]
    leader.load_seconds = AWAIT_SECONDS - 1
    leader.refresh_seconds = 4
    pushed = await three.push_script(source, "second")
    assert pushed.installed == ["n1", "n2", "n3"]
    assert not leader.receiver.is_installing


async def test_a_version_is_in_force_although_a_service_never_finishes_comparing(three):
    three.daemons["n1"].refresh_seconds = 1000
    assert (await three.push_script("n1", "second")).behind == {}

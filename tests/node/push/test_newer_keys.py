"""A member of 0.10.0 would refuse to load a newer key, so no push sends it one."""

import pytest
from attrs import evolve

from nefia.base.errors import NewerFormat
from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from tests.config.pushed_files import open_directory as open_directory
from tests.node.push.machines import machines as machines

SERVICES = {
    "requires": "{name: jobs, kind: command, run: ['true'], accept_local_data: [], requires: []}",
    "reload": "{name: proxy, kind: systemd, unit: haproxy, accept_local_data: [], reload: true}",
}


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("key", SERVICES)
async def test_older_members_are_not_pushed_the_key(machines, key):
    machines.settings = evolve(machines.settings, features=SAFE_DEFAULTS_LEVEL)
    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        file.write(f"  - {SERVICES[key]}\n")
    with pytest.raises(NewerFormat, match=f"does not know {key}"):
        await machines.check("n1")

"""A member of 0.11.0 would refuse to load a newer key, so no push sends it one."""

import pytest
from attrs import evolve

from nefia.base.errors import NewerFormat
from nefia.base.feature_levels import OLDEST_LEVEL
from tests.config.pushed_files import open_directory as open_directory
from tests.node.push.machines import machines as machines

SERVICES = {
    "check_headers": "{name: a, kind: hook, on_promote: ['true'], check_http: 'http://a/', "
    "check_headers: {Host: b}}"
}


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("key", SERVICES)
async def test_older_members_are_not_pushed_the_key(machines, key):
    machines.settings = evolve(machines.settings, features=OLDEST_LEVEL)
    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        file.write(f"  - {SERVICES[key]}\n")
    with pytest.raises(NewerFormat, match=f"does not know {key}"):
        await machines.check("n1")

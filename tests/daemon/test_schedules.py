"""A schedule from its push to its rollback, with the operator's commands on simulated time."""

import json
import os
import time

import pytest
import trio

from tests.daemon.commands import nefia
from tests.daemon.deploying import deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tls.cluster import soon

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
]


async def test_a_schedule_is_pushed_listed_run_by_hand_and_rolled_back():
    async with deployments() as site:
        standby = site.members[1]

        async def said(*words):
            done = await nefia(standby.setup.config, *words)
            assert done.exit_code == 0, done.output
            return done.stdout

        async def states():
            listed = json.loads(await said("queue", "list", "--queue", "report", "-o", "json"))
            return [task["state"] for task in listed["tasks"]]

        keys = {"name": "report", "schedule": "* * * * *", "zone": "Asia/Kathmandu"}
        task = (await said("queue", "push", "--queue", "report", "{}")).strip()
        await soon(lambda: standby.node.machine.last_run("report"))
        refused = await site.deploy(standby, "good", **keys)
        assert "nefia queue remove --queue report --state pending" in refused.output
        await said("queue", "remove", task)
        await soon(lambda: not standby.node.machine.last_run("report"))
        assert (await site.deploy(standby, "good", **keys)).exit_code == 0

        await trio.sleep(62 - time.time() % 60)
        row = (await said("service", "list")).splitlines()[-1].split()
        assert row[0] == "report"
        assert {"Asia/Kathmandu", "waiting"} <= {*row}
        await said("service", "run", "report")
        assert (await states())[-2:] == ["pending", "pending"]
        assert (await nefia(standby.setup.config, "service", "run", "web")).exit_code != 0

        assert (await site.config(standby, "rollback", "--yes")).exit_code == 0
        await trio.sleep(3)
        assert {*await states()} == {"cancelled"}

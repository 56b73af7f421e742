"""A database that runs as a command may save for longer than the 10 s of other commands."""

import pytest

from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.services import command
from tests.lab.site import Site
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs_hosts]

DATABASE = "trap 'sleep 12; touch saved; exit' TERM; touch loaded; sleep 1d & wait"


def test_a_planned_stop_waits_until_the_command_has_saved(workdir, pytestconfig):
    (rows := workdir / "rows").mkdir()
    with Site(workdir, namespaces(release=pytestconfig.option.release), count=1) as site:
        [machine] = site.machines
        database = command("db", "sh", "-c", DATABASE, data=[str(rows)], directory=str(rows))
        site.configure(services=[database])
        site.cluster.form()
        machine.ok("data", "accept")
        at_leisure((rows / "loaded").exists, "the database has loaded")
        site.serving()

        machine.ok("service", "stop", "db")

        assert (rows / "saved").exists()
        assert "faults" not in machine.status()

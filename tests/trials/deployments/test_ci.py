"""A CI job deploys an application with its dependencies again and again, from any server.

Every third version is bad, each in another way. The job never needs --force, and its exit code
says which version serves.
"""

import shutil
import time
from itertools import cycle

import pytest

from nefia.base.errors import EXIT_REVERTED
from tests.end_to_end.postgres import AS_POSTGRES, PROGRAMS
from tests.lab.hosts import TOOLS, needs
from tests.lab.observer import TRACEBACK, Check
from tests.lab.services import virtual_ip
from tests.trials.deployments.applications import (
    DATABASE,
    FOUND_BY_SMOKE_TEST,
    MISTAKES,
    PORT,
    Django,
    Express,
)
from tests.trials.deployments.servers import differences, page_for, three_servers
from tests.waiting import at_leisure

pytestmark = [needs(*TOOLS, "npm"), pytest.mark.skipif(not PROGRAMS, reason="needs PostgreSQL")]
PATIENCE = {"start_timeout": "70s", "migrate_timeout": "100s", "check_timeout": "8s"}


def add_database(site):
    """It ends the statement of a client that has gone, and so frees a killed migration's locks."""
    host = site.add_host(int(DATABASE.rpartition(".")[2]))
    home = site.directory / "postgres"
    home.mkdir()
    shutil.chown(home, "postgres")
    host.run(*AS_POSTGRES, f"{PROGRAMS}/initdb", "--no-sync", "--auth=trust", str(home))
    (home / "pg_hba.conf").write_text("host all all all trust\n")
    options = ["-F", "-h", DATABASE, "-k", "", "-c", "client_connection_check_interval=1s"]
    host.keep(*AS_POSTGRES, f"{PROGRAMS}/postgres", "-D", str(home), *options)
    ask = (f"{PROGRAMS}/pg_isready", "--host", DATABASE)
    at_leisure(lambda: "accepting" in host.run(*ask, check=False), "the database is up")


@pytest.mark.parametrize("kind", [Django, Express], ids=["django", "express"])
def test_the_exit_code_says_which_version_serves(kind, sized, timeouts):
    with three_servers(timeouts) as site:
        site.observer.waive(Check.TRACEBACK, because="the bad versions print theirs")
        add_database(site)
        client = site.add_host(100)
        application = kind(site.directory / "build")
        first = site.machines[0]
        live = first.seen / "shop"
        first.declare(virtual_ip(), application.service(live) | (PATIENCE if timeouts else {}))
        term = first.status()["term"]
        mistakes = iter(MISTAKES)
        servers = cycle([*site.machines, first])  # Each pushes good and bad versions.
        last_good = None

        for number in range(1, 1 + sized(7, 30)):
            mistake = next(mistakes) if number % 3 == 0 else ""
            application.make(number, mistake)
            server = next(servers)
            began = time.monotonic()
            pushed = server.script("push", "--file", f"{live}={application.build}")
            page = page_for(client, PORT)
            if timeouts and page is None:  # A busy machine may starve the server or the daemons.
                print("The first request has got no answer.")
                page = at_leisure(lambda: page_for(client, PORT), "the shop answers", 180)
            seconds = time.monotonic() - began
            print(f"{number} {mistake or 'good'}, from {server}: {seconds:.0f} s, {page} serves")
            print(pushed.stderr, flush=True)

            if mistake in FOUND_BY_SMOKE_TEST:
                assert pushed.returncode not in (0, EXIT_REVERTED), pushed.stdout
                assert "validate of shop refuses the files" in pushed.stderr
            else:
                assert pushed.returncode == (EXIT_REVERTED if mistake else 0), pushed.stdout
            assert "--force" not in pushed.stderr
            if not mistake:
                last_good = number
                assert differences(application.build, server.disk / "shop") == ""
            assert page == f"version {last_good}"

        logged = (line for each in site.machines for line in each.log_text.splitlines())
        assert [it for it in logged if TRACEBACK.search(it) and "event=output" not in it] == []
        assert first.status()["term"] == term, "a deployment has cost the leader its lease"
        for each in site.machines[1:]:
            assert differences(first.disk / "shop", each.disk / "shop") == ""
        site.healthy()
        first.ok("cluster", "transfer-leader")
        serves = f"version {last_good}"
        at_leisure(lambda: page_for(client, PORT) == serves, "a standby serves the same version")

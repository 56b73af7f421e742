"""`systemctl reboot` of a leader with units lets the running jobs finish, as a switchover does."""

from collections.abc import Iterator

import pytest

from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.programs.steps import Deployment, install
from tests.waiting import at_leisure

JOB = """#!/bin/sh
trap 'stopping=yes' TERM
echo "begins" >> /var/log/$1
sleep infinity &
child=$!
until [ "$stopping" ]; do sleep 0.1; done
sleep "$2"
kill -0 $child && [ "$(systemctl is-active web)" = active ] && echo "ends" >> /var/log/$1
kill $child
"""
"""Its job outlasts the request to stop. It needs its child, and the unit that is no worker."""
SERVICES = """services:
  - {name: web, kind: systemd, accept_local_data: [], unit: web}
  - {name: unit, kind: systemd, accept_local_data: [], unit: worker, finishes_jobs: true}
  - {name: command, kind: command, run: [/opt/job, command, '6'], finishes_jobs: true, data: []}
"""


@pytest.fixture(scope="module")
def site(image, timeouts) -> Iterator[Site]:
    with scratch() as directory, Site(directory, nspawn(image)) as site:
        first, *others = site.machines
        first.write(YAML, own_config(first, timeouts))
        form_cluster(first, *others)
        yield site


@pytest.mark.parametrize("after", ["network.target", "multi-user.target nefia.service"])
def test_a_reboot_lets_the_jobs_finish(site, after):
    at_boot = "[Install]\nWantedBy=multi-user.target\n"
    files = {
        "/opt/job": JOB,
        "/etc/systemd/system/web.service": f"[Unit]\nAfter={after} worker.service\n[Service]\n"
        f"ExecStart=/bin/sleep infinity\nExecStop=/bin/touch /var/log/web\n{at_boot}",
        "/etc/systemd/system/worker.service": f"[Unit]\nAfter={after}\n[Service]\n"
        f"ExecStart=/opt/job unit 4\nRestart=always\n{at_boot}",
    }
    commands = ["chmod +x /opt/job", "cd /var/log && rm -f unit command web"]
    install(site, files, [*commands, "systemctl daemon-reload && systemctl enable web worker"])
    with Deployment(site, SERVICES, "web", unit="web.service") as deployment:
        old = deployment.leader()
        logs = old.root / "var/log"
        at_leisure(lambda: (logs / "unit").exists() and (logs / "command").exists(), "jobs run")
        old.reboot()
        assert (logs / "unit").read_text().split() == ["begins", "ends"]
        assert (logs / "command").read_text().split() == ["begins", "ends"]
        assert (logs / "web").exists(), "it was killed"
        assert "interrupted" not in deployment.leader(but=old).ok("cluster", "history")
        assert "ordering cycle" not in old.type("journalctl --no-pager _PID=1")

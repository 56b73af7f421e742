"""A real service with `data` saves after its lease, and holds up nothing else."""

import pytest

from nefia.services.systemd_units import DROP_INS
from tests.lab import faults
from tests.lab.hosts import TOOLS, needs
from tests.lab.machines.namespace import namespaces
from tests.lab.services import command
from tests.lab.site import Site
from tests.lab.systemd import MachineInSystemd, systemd_on
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs(*TOOLS, "systemctl", "systemd-run", "dbus-daemon", "flock")]

SERVER = """#!/bin/sh
# Like Redis, it saves at its stop signal. That takes until the test lets it end.
cd {data}
save() {{
    echo saving >> diary
    until [ -e {may_end} ]; do sleep 0.1; done
    echo saved >> diary
}}
trap 'save; exit' TERM
echo started >> diary
while :; do sleep 0.1; done
"""


@pytest.mark.parametrize("kind", ["command", "systemd"])
def test_a_lost_lease_loses_nothing(workdir, pytestconfig, kind):
    data, may_end, program = workdir / "data", workdir / "may-end", workdir / "server"
    data.mkdir()
    program.write_text(SERVER.format(data=data, may_end=may_end))
    program.chmod(0o755)
    in_systemd = kind == "systemd"
    machines = MachineInSystemd if in_systemd else namespaces(release=pytestconfig.option.release)
    with Site(workdir, machines, count=1) as site:
        [machine] = site.machines
        database = command("db", program, data=[str(data)])
        if in_systemd:
            (units := workdir / "units").mkdir()
            (units / "db.service").write_text(f"[Service]\nExecStart={program}\n")
            machine.prefix = site.add(systemd_on(machine.host, units))
            machine.run("mount", "--bind", str(units), str(DROP_INS))
            database = {"name": "db", "kind": kind, "unit": "db.service", "data": [str(data)]}
        site.configure(services=[database, command("other", "sleep", "1000", requires=[])])
        site.cluster.form()
        machine.ok("data", "accept")
        site.serving()

        def diary():
            return (data / "diary").read_text().split()

        def states():
            return [each["state"] for each in machine.status()["services"]]

        at_leisure(lambda: (data / "diary").exists(), "it has started")
        with faults.freeze(machine):
            at_leisure(lambda: "tenure_over" in machine.log_text, "the tenure is over")
        at_leisure(lambda: states() == ["waiting", "running"], "only the other service runs")
        assert diary() == ["started", "saving"]
        assert "fencing_failed" not in machine.log_text

        may_end.touch()
        at_leisure(lambda: len(diary()) == 4, "it has started again")
        assert diary() == ["started", "saving", "saved", "started"]

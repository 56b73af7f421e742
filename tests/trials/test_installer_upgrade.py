"""scripts/install upgrades a cluster that 0.10.0's script has installed on Debian 12's own Python.

It needs a package index.
"""

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab.first_hub import APT_OPTIONS
from tests.lab.machines import python
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.procedures import MANUAL, YAML, edit, first_config, form_cluster
from tests.lab.site import Site
from tests.lab.watches import changes_go_on, elections
from tests.releases.installed import export
from tests.trials.installer import SCRIPT, download, image_with_checkout, installed, script_in
from tests.trials.package_steps import invocations

RELEASE = "c0ae07d"
OLD_CHECKOUT = "root/old"
OLD_PREREQUISITES = "apt-get install python3-venv iproute2 wireguard-tools dnsmasq-base"
WITH_PYTHON = f"export PYTHON={python.PYTHON} && {SCRIPT}"
SERVICES = "services:\n  - {name: ledger, kind: systemd, unit: ledger.service}\n"
PROGRAM = """\
import sys, threading, nefia
client = nefia.Client()
worker = nefia.Worker(client, "squares", lambda task, lease: task.payload ** 2)
threading.Thread(target=worker.run, daemon=True).start()
cursor = client.kv.get("cursor", default="0")
cursor = client.kv.put("cursor", str(int(cursor.value) + 1), if_version=cursor.version)
task = client.wait(client.push(int(cursor.value), queue="squares").id)
print(*sys.version_info[:2], nefia.__version__, task.result)
"""


@pytest.fixture
def site(debian: str, timeouts) -> Iterator[Site]:
    with scratch() as directory:
        files = directory / "files"
        image = image_with_checkout("bookworm", files, OLD_PREREQUISITES)
        for link in python.LINKS:
            (files / link).unlink()
        lock = export(RELEASE, files / OLD_CHECKOUT) / "packaging/requirements.txt"
        # pip would judge the lock's markers by its own Python.
        uv = (sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--python-version=3.11")
        pins = subprocess.check_output([*uv, "--no-header", "--no-annotate", lock], text=True)
        download(files, "--no-deps", "--only-binary=:all:", "--python-version=3.11", *pins.split())
        with scratch() as disks, Site(disks, nspawn(image), network=MANUAL) as site:
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(install_the_release, site.machines))
            site.machines[0].write(YAML, first_config(timeouts) + SERVICES)
            form_cluster(*site.machines)
            yield site


def install_the_release(machine: NspawnMachine) -> None:
    machine.type(f"{OLD_PREREQUISITES} {APT_OPTIONS}")
    machine.type(script_in(OLD_CHECKOUT))
    machine.write("etc/systemd/system/ledger.service", "[Service]\nExecStart=sleep infinity\n")
    # This stands for the environment of a user's program, which an upgrade leaves alone.
    machine.type("cp -a /usr/local/lib/nefia/current/ /root/app")
    machine.write("root/program.py", PROGRAM)


def run_program(machine: NspawnMachine) -> str:
    return machine.type("/root/app/bin/python /root/program.py").splitlines()[-1]


def test_each_refusal_has_its_step_and_old_programs_go_on(site: Site):
    leader = site.healthy()
    standby = site.others(leader)[0]
    assert run_program(standby) == "3 11 0.10.0 1"
    started = invocations(site)
    files = installed(standby.root)

    assert "PYTHON=" in standby.type(SCRIPT, fails=True)
    assert "accept_local_data" in standby.type(WITH_PYTHON, fails=True)
    assert installed(standby.root) == files
    assert invocations(site) == started

    edit(leader, "{name: ledger,", "{name: ledger, accept_local_data: [],")
    leader.type("nefia config push --yes")
    leader = site.healthy()
    before = elections(site)
    with changes_go_on(site):
        for machine in (*site.others(leader), leader):
            machine.type(WITH_PYTHON)
            site.healthy()

    assert not started & invocations(site), "an old daemon or guard still runs"
    causes = [cause for term, cause in elections(site).items() if term not in before]
    assert ["transferred the leadership" in cause for cause in causes] == [True], causes
    new = site.healthy()
    new.run("systemctl", "is-active", "ledger")
    assert run_program(new) == "3 11 0.10.0 4"
    assert run_program(site.others(new)[0]) == "3 11 0.10.0 9"

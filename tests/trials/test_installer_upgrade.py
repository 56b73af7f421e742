"""scripts/install upgrades a cluster that 0.11.0's script has installed on the operator's Python.

It needs the package registries.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from nefia import __version__
from tests.lab.first_hub import APT_OPTIONS
from tests.lab.machines import python
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.procedures import MANUAL, YAML, first_config, form_cluster
from tests.lab.site import Site
from tests.lab.watches import changes_go_on, elections
from tests.releases.installed import export
from tests.trials.bare_machines import add_own_cas
from tests.trials.installer import (
    CHECKOUT,
    INSTALL,
    PREREQUISITES,
    SCRIPT,
    download,
    image_with_checkout,
    script_in,
)
from tests.trials.package_proxy import PackageProxy
from tests.trials.package_steps import invocations

pytestmark = pytest.mark.timeout(3600)

RELEASE = "3e5d72076"
OLD_CHECKOUT = "root/old"
SERVICES = """\
services:
  - {name: ledger, kind: systemd, unit: ledger.service, accept_local_data: []}
"""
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
        image = image_with_checkout(debian, files, f"{PREREQUISITES} ca-certificates")
        add_own_cas(files)
        for link in python.LINKS:
            (files / link).unlink()
        lock = export(RELEASE, files / OLD_CHECKOUT) / "packaging/requirements.txt"
        download(files, "--no-deps", "--requirement", lock)
        with scratch() as disks, Site(disks, nspawn(image), network=MANUAL) as site:
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(install_the_release, site.machines))
            site.machines[0].write(YAML, first_config(timeouts) + SERVICES)
            form_cluster(*site.machines)
            yield site


def install_the_release(machine: NspawnMachine) -> None:
    machine.type(f"{PREREQUISITES} ca-certificates {APT_OPTIONS}")
    machine.type(f"export PYTHON={python.PYTHON} && {script_in(OLD_CHECKOUT)}")
    machine.write("etc/systemd/system/ledger.service", "[Service]\nExecStart=sleep infinity\n")
    # This stands for the environment of a user's program, which an upgrade leaves alone.
    machine.type("cp -a /usr/local/lib/nefia/current/ /root/app")
    machine.write("root/program.py", PROGRAM)


def run_program(machine: NspawnMachine) -> str:
    return machine.type("/root/app/bin/python /root/program.py").splitlines()[-1]


def interpreter_of(machine: NspawnMachine) -> str:
    return machine.type("realpath /usr/local/lib/nefia/current/bin/python").strip()


def test_the_machines_keep_their_python_and_old_programs_go_on(site: Site):
    leader = site.healthy()
    assert run_program(site.others(leader)[0]) == "3 15 0.11.0 1"
    started = invocations(site)
    before = elections(site)

    with changes_go_on(site):
        for machine in (*site.others(leader), leader):
            assert __version__ in machine.type(SCRIPT)
            assert interpreter_of(machine) == python.PYTHON
            site.healthy()

    assert not started & invocations(site), "an old daemon or guard still runs"
    causes = [cause for term, cause in elections(site).items() if term not in before]
    assert ["transferred the leadership" in cause for cause in causes] == [True], causes
    new = site.healthy()
    new.run("systemctl", "is-active", "ledger")
    assert run_program(new) == "3 15 0.11.0 4"
    assert run_program(site.others(new)[0]) == "3 15 0.11.0 9"

    # A machine that has lost its Python gets a fetched one.
    standby = site.others(new)[0]
    standby.type(f"rm {python.PYTHON}")
    proxy = site.add(PackageProxy(standby))
    standby.type(f"{proxy.export} && cd '/{CHECKOUT}' && {INSTALL}")
    assert interpreter_of(standby).startswith("/usr/local/lib/nefia/version-")
    site.healthy()

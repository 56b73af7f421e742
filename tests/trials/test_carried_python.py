"""The Python that the Debian package carries, on a Debian that has no other."""

import json
import platform
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from cryptography.hazmat.backends.openssl import backend

from tests.alerts.servers import WebServer, tls_of
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, base_image, nspawn
from tests.lab.procedures import MANUAL, YAML, first_config, form_cluster
from tests.lab.site import Site
from tests.services.reactor.certificates import certified
from tests.trials.package_steps import install
from tools import conda_python
from tools.debian_package import PREFIX
from tools.sbom import write_sbom

PYTHON = f"{PREFIX}/bin/python"
IMPORT_ALL = """
import importlib, pkgutil, nefia
for module in pkgutil.walk_packages(nefia.__path__, "nefia."):
    # A __main__ would run its program, and nefia.testing is a plugin of pytest.
    if not module.name.endswith((".__main__", ".testing")):
        loaded = importlib.import_module(module.name)
        for name in dir(loaded):
            getattr(loaded, name)  # This loads a lazy import.
import apprise, acme.client, jwt, lmdb, mcp, pyrage
"""


@pytest.fixture(scope="module")
def site(debian: str) -> Iterator[Site]:
    image = base_image(debian)
    with scratch() as disks, Site(disks, nspawn(image), count=1, network=MANUAL) as site:
        yield site


@pytest.fixture(scope="module")
def machine(site: Site, package: Path, timeouts) -> NspawnMachine:
    [machine] = site.machines
    install(machine, package)
    machine.write(YAML, first_config(timeouts))
    form_cluster(machine)
    return machine


def test_the_package_needs_no_other_python(site: Site, machine: NspawnMachine):
    assert not machine.succeeds("command -v python3")
    assert site.leader() is machine
    machine.run(PYTHON, "-c", IMPORT_ALL)


def test_the_version_names_the_locked_python_and_openssl(machine: NspawnMachine):
    locked = {pin.name: pin.version for pin in conda_python.pins(machine.type("uname -m").strip())}
    said = json.loads(machine.type("nefia version -o json"))
    assert said["python"] == locked["python"]
    assert said["openssl"].split()[1] == locked["openssl"]


def test_the_sbom_lists_what_the_package_carries(package: Path):
    components = json.loads(write_sbom(package).read_text())["components"]
    listed = {(each["name"].lower(), each.get("version")) for each in components}
    locked = {pin.name: pin.version for pin in conda_python.pins(platform.machine())}
    for name in ("python", "openssl", "libsqlite", "libzlib", "libexpat"):
        assert (name, locked[name]) in listed
    assert ("openssl", backend.openssl_version_text().split()[1]) in listed
    assert ("trio", trio.__version__) in listed
    assert not {"tk", "pip", "ca-certificates"} & {name for name, _ in listed}


def test_an_alert_trusts_a_ca_once_the_machine_does(site: Site, machine: NspawnMachine):
    files = certified(site.directory / "chat")
    chat = machine.host.call(site.add, WebServer(tls=tls_of(files)))
    add = f"nefia alerts add {chat.chat_url} --name chat --cluster office"
    assert "not trusted" in machine.type(add, fails=True)

    shutil.copy(files.ca, machine.root / "usr/local/share/ca-certificates/office.crt")
    machine.run("update-ca-certificates")
    machine.type(add)
    assert chat.posts


def test_the_time_zones_are_the_machines(machine: NspawnMachine):
    machine.run("cp", "/usr/share/zoneinfo/Asia/Tokyo", "/usr/share/zoneinfo/Office")
    offset = "import datetime, zoneinfo; print(datetime.datetime.now(zoneinfo.ZoneInfo('Office')))"
    assert machine.run(PYTHON, "-c", offset).stdout.strip().endswith("+09:00")

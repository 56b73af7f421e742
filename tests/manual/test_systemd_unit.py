"""The examples of docs/guides/systemd-units.md and files.md, on a real daemon and a real systemd.

The daemon is started by hand here. The trials have the shipped units, nginx and HAProxy.
"""

import pytest
from ruamel.yaml import YAML

from nefia.services.systemd_units import DROP_INS
from tests.lab import faults
from tests.lab.hosts import TOOLS, needs
from tests.lab.site import Site
from tests.lab.systemd import MachineInSystemd, systemd_on
from tests.manual.pages import blocks
from tests.waiting import until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs(*TOOLS, "systemctl", "systemd-run", "dbus-daemon", "flock"),
]
UNIT = "[Service]\nExecStart=/bin/sleep 1000\n"


@pytest.fixture
def site(workdir):
    with Site(workdir, MachineInSystemd, count=1) as one:
        yield one


def form(site, example, name, unit):
    """Run the example's services on a machine whose systemd has this unit."""
    [machine] = site.machines
    units = site.directory / "units"
    units.mkdir()
    (units / f"{name}.service").write_text(unit)
    machine.prefix = site.add(systemd_on(machine.host, units))
    machine.run("mount", "--bind", str(units), str(DROP_INS))
    site.configure(**YAML(typ="safe").load(example))
    return site.form()


def invocation(machine, unit):
    """Return the unit's invocation id, or "" if it is not active."""
    shown = machine.run("systemctl", "show", unit, "-PActiveState", "-PInvocationID").stdout
    state, _, number = shown.partition("\n")
    return number if state == "active" else ""


def next_invocation(machine, unit, *earlier):
    [new] = until(lambda: {invocation(machine, unit)} - {"", *earlier}, f"{unit} has started")
    return new


def test_a_systemd_unit(site):
    [example] = blocks("docs/guides/systemd-units.md")
    machine = form(site, example.text, "nginx", UNIT)
    first = next_invocation(machine, "nginx")
    machine.type("systemctl kill --signal=KILL nginx")
    second = next_invocation(machine, "nginx", first)
    machine.ok("service", "restart", "web")
    next_invocation(machine, "nginx", first, second)

    machine.pause()
    with faults.kill_guard(machine):
        until(lambda: not invocation(machine, "nginx"), "it ends with the guard")
    machine.kill()
    machine.type("systemctl start nginx")
    assert not invocation(machine, "nginx"), "it was started by hand"


def test_an_edited_file_reloads_its_unit(site):
    [example] = [each for each in blocks("docs/guides/files.md") if each.kind == "yaml"]
    etc = site.directory / "haproxy"
    served = site.directory / "served"
    (etc / "errors").mkdir(parents=True)
    (etc / "haproxy.cfg").write_text("old")
    unit = f"{UNIT}ExecReload=/bin/cp {etc}/haproxy.cfg {served}\n"
    machine = form(site, example.text.replace("/etc/haproxy", str(etc)), "haproxy", unit)
    before = next_invocation(machine, "haproxy")

    (etc / "haproxy.cfg").write_text("new")
    machine.reload()

    until(lambda: served.exists() and served.read_text() == "new", "the unit has reloaded")
    assert invocation(machine, "haproxy") == before

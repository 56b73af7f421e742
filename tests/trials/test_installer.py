"""scripts/install on fresh Debian machines. It needs a package index."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.company import Company
from tests.lab.first_hub import APT_OPTIONS, follow_page, secrets_of
from tests.lab.hosts import needs
from tests.lab.machines import python
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, base_image, nspawn
from tests.lab.procedures import (
    MANUAL,
    VIRTUAL_IP,
    YAML,
    first_config,
    follower,
    form_cluster,
)
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import on_one_host
from tests.packaged import INSTALLED
from tests.trials.installer import (
    CHECKOUT,
    INSTALL,
    PREREQUISITES,
    SCRIPT,
    image_with_checkout,
    installed,
)
from tests.trials.package_steps import EXEMPTION, invocations
from tests.waiting import at_leisure

pytestmark = needs("pebble", "curl")

EMPTY_PACKAGE = (
    "Package: nefia\nVersion: 0\nArchitecture: all\nMaintainer: none\nDescription: empty\n"
)


@pytest.fixture(scope="module")
def image(debian: str) -> Iterator[Path]:
    """A bare Debian with a checkout and Python 3.15, and with archives for apt and pip."""
    with scratch() as directory:
        yield image_with_checkout(debian, directory / "files")


def install(machine: NspawnMachine) -> None:
    machine.type(f"{PREREQUISITES} {APT_OPTIONS}")
    machine.type(SCRIPT)
    for name in (*INSTALLED, "share/doc/nefia/docs/start/install.md", "bin/nefia"):
        is_unit = name.endswith((".service", ".socket"))
        path = f"lib/systemd/system/{Path(name).name}" if is_unit else name
        machine.run("runuser", "-u", "nefia-portal", "--", "test", "-r", f"/usr/local/{path}")
    assert os.listdir(machine.root / "usr/local/share/man/man1") == ["nefia.1"]
    machine.run("grep", "override_rc", f"/{EXEMPTION}")


def test_a_refusal_names_its_cause_and_changes_nothing(debian_site: Site):
    machine = debian_site.add_machine()
    before = installed(machine.root)
    too_old = f"export PYTHON=false && {SCRIPT}"
    assert "PYTHON=" in machine.type(too_old, fails=True)
    machine.type("mv /usr/bin/apt-get /usr/sbin/useradd /root")
    assert "lacks the packages passwd" in machine.type(SCRIPT, fails=True)
    bracketed = f"cd && ln -s '/{CHECKOUT}' 'nefia[1]' && 'nefia[1]'/{INSTALL}"
    assert "Rename the checkout" in machine.type(bracketed, fails=True)
    machine.write("root/package/DEBIAN/control", EMPTY_PACKAGE)
    machine.type("cd && dpkg-deb --build package && dpkg -i package.deb")
    assert "apt-get remove nefia" in machine.type(SCRIPT, fails=True)
    machine.type("dpkg --remove nefia")
    assert "apt-get remove nefia" not in machine.type(too_old, fails=True)
    assert installed(machine.root) == before


def test_a_killed_installation_can_be_removed_and_repeated(debian_site: Site):
    machine = debian_site.add_machine()
    machine.type(f"{PREREQUISITES} {APT_OPTIONS}")
    before = installed(machine.root)
    begun = "until [ -e /usr/local/lib/nefia/*/pyvenv.cfg ]; do sleep 0.1; done"
    ended = "flock /run/nefia-install.lock true"
    machine.run("bash", "-c", f"set -m; ({SCRIPT}) & {begun}; kill -KILL %1; {ended}")
    assert installed(machine.root) != before
    machine.type(f"{SCRIPT} --uninstall")
    assert installed(machine.root) == before
    install(machine)


def test_it_needs_no_compiler_and_selinux_gets_labels(debian_site: Site):
    """The machine has no SELinux, so stand-ins for its tools note what the script asks of them."""
    machine = debian_site.add_machine()
    machine.type(f"{PREREQUISITES} {APT_OPTIONS}")
    for name in ("selinuxenabled", "chcon", "semanage"):
        machine.write(f"usr/local/bin/{name}", '#!/bin/sh\necho "${0##*/} $*" >>/root/selinux\n')
    machine.type("! command -v cc && ! command -v gcc && ! command -v rustc")
    machine.type(f"export PYTHON={python.PYTHON} && {SCRIPT}")
    machine.write(YAML, first_config({}))
    form_cluster(machine)
    assert debian_site.leader() is machine

    programs = machine.type("realpath /usr/local/lib/nefia/current/bin").strip()
    machine.type(f"{SCRIPT} --uninstall")
    asked = machine.type("cat /root/selinux").splitlines()
    rule = "/usr/local/lib/nefia/[^/]+/bin(/.*)?"
    assert f"chcon --recursive --no-dereference --type bin_t {programs}" in asked
    assert f"semanage fcontext --add --type bin_t {rule}" in asked
    assert asked[-1] == f"semanage fcontext --delete {rule}"


# The other tests share the hub of docs/start/first-hub.md.


@pytest.fixture(scope="module")
def company(image: Path, timeouts) -> Iterator[Company]:
    with (
        scratch() as disks,
        Site(disks, nspawn(image), network=MANUAL) as site,
        on_one_host(site.machines, VIRTUAL_IP),
    ):
        company = Company(site)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(install, site.machines))
        follow_page(company, timeouts)
        yield company


@pytest.fixture
def site(company: Company) -> Site:
    return company.site


def running_build(machine: NspawnMachine) -> str:
    def reported() -> str | None:
        members = machine.json("cluster", "members")["members"]
        return next(each["build"] for each in members if each["id"] == machine.node_id)

    return at_leisure(reported, f"the build of {machine} is known")


def fail_to_upgrade(site: Site, machine: NspawnMachine, restarts: bool) -> None:
    files = installed(machine.root)
    build = running_build(machine)
    started = invocations(site)
    assert "This machine keeps nefia" in machine.type(SCRIPT, fails=True)
    site.healthy()
    assert installed(machine.root) == files
    assert running_build(machine) == build
    has_restarted = invocations(site) != started
    assert has_restarted == restarts


@pytest.mark.parametrize("fault", [faults.kill, faults.power_loss])
def test_the_hub_survives_its_leader(site: Site, company: Company, fault):
    with fault(site.healthy()):
        at_leisure(company.answers, "the laptop reaches the server again")
    site.healthy()


@pytest.mark.parametrize(
    ("name", "line", "restarts"),
    [
        pytest.param("packaging/requirements.txt", "attrs==0", False, id="dependency"),
        pytest.param("nefia/config/loader.py", "raise SystemExit(2)", False, id="check"),
        pytest.param("nefia/daemon/main.py", "raise SystemExit(1)", True, id="start"),
    ],
)
def test_a_broken_version_does_not_replace_the_old_one(site: Site, name, line, restarts):
    leader = site.healthy()
    file = leader.root / CHECKOUT / name
    good = file.read_text()
    file.write_text(f"{good}{line}\n")
    fail_to_upgrade(site, leader, restarts)
    file.write_text(good)


@pytest.mark.parametrize(
    ("directory", "restarts"), [("/usr/local/share/zsh", False), ("/usr/local/lib/systemd", True)]
)
def test_an_upgrade_that_cannot_write_keeps_the_old_version(site: Site, directory, restarts):
    machine = follower(site)
    machine.run("mount", "--bind", "--read-only", directory, directory)
    fail_to_upgrade(site, machine, restarts)
    machine.run("umount", directory)


def test_an_upgrade_replaces_all_processes_and_deletes_the_old_version(site: Site):
    leader = site.healthy()
    started = invocations(site)
    for machine in (*site.others(leader), leader):
        before = running_build(machine)
        (machine.root / CHECKOUT / "nefia/later.py").touch()
        machine.type(SCRIPT)
        site.healthy()
        assert running_build(machine) != before
        assert len([*machine.root.glob("usr/local/lib/nefia/version-*")]) == 1
    assert not started & invocations(site), "an old daemon or guard still runs"


def test_a_copied_unit_gets_a_warning(site: Site):
    """It is named before the build, which a missing Python cuts short."""
    machine = site.machines[0]
    copy = "/etc/systemd/system/nefia.service"
    machine.run("cp", "/usr/local/lib/systemd/system/nefia.service", copy)
    told = machine.type(f"export PYTHON=missing && {SCRIPT}", fails=True)
    machine.run("rm", copy)
    assert f"warning: systemd prefers {copy}" in told


def test_a_removal_leaves_only_data_and_keys_with_which_the_node_returns(site: Site, debian):
    machine = site.machines[0]
    before = secrets_of(machine)
    machine.type(f"{SCRIPT} --uninstall")
    assert installed(machine.root) == installed(base_image(debian)) | {*map(Path, python.LINKS)}
    assert secrets_of(machine) == before
    assert not [*machine.root.glob("etc/systemd/system/**/nefia*")]
    assert not (machine.root / "etc/needrestart").exists()
    assert not [each for each in machine.command_lines() if b"/lib/nefia/" in each]
    start = "systemctl enable --now nefia"
    assert start in machine.type(SCRIPT)
    machine.type(start)
    site.healthy()

"""A hub of 0.10.0 with unsafe settings is upgraded by the manual, with the real packages.

The upgrade is refused with nothing changed, or it succeeds. The tests share one hub, and follow its
operator: each refused setting is cured with 0.10.0, and then the upgrade goes through.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia import __version__
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.manual_hub import ManualHub
from tests.lab.observer import Check
from tests.lab.procedures import MANUAL, PUSH, lead_with
from tests.lab.site import Site
from tests.lab.watches import elections
from tests.trials.package_steps import image_of_release, invocations, upgrade
from tests.trials.upgrade_settings import REFUSED, SLEEPER, UNITS, Change, unit
from tests.waiting import at_leisure

LAST_RELEASE = "c0ae07d"
APT_GET = "apt-get install --yes -o Dpkg::Options::=--force-confold /var/tmp/nefia.deb"
BROKEN_START = "[Service]\nExecStart=\nExecStart=sh -c 'exit 2'\n"
RECORD = "/var/lib/nefia/carried-over.json"
RECORDS = Path("/var/lib/ledger/records")


@pytest.fixture(scope="module")
def image(debian: str) -> Path:
    return image_of_release(LAST_RELEASE, debian)


@pytest.fixture(scope="module")
def site(image: Path, package: Path, timeouts) -> Iterator[Site]:
    with scratch() as disks, Site(disks, nspawn(image), network=MANUAL) as site:
        ManualHub(site).form(timeouts)
        why = "the client uses only the tunnel, which is the first of many services to return"
        site.observer.waive(Check.WRONG_DOWNTIME, because=why)
        for machine in site.machines:
            shutil.copy(package, machine.root / "var/tmp/nefia.deb")
        yield site


def installed(machine: NspawnMachine) -> str:
    return machine.run("dpkg-query", "--show", "-f", "${Status} ${Version}", "nefia").stdout


def service_processes(machine: NspawnMachine) -> list[str]:
    return machine.run("pgrep", "-fx", "sleep infinity", check=False).stdout.split()


@contextmanager
def nothing_changes(site: Site) -> Iterator[None]:
    def look():
        files = "find /etc/nefia /etc/wireguard /etc/systemd /usr/lib/nefia* -printf '%p %m %C@\\n'"
        return invocations(site), {
            each: (installed(each), service_processes(each), each.run("sh", "-c", files).stdout)
            for each in site.machines
        }

    site.serving()
    before = look()
    yield
    assert look() == before


def require_working_services(leader: NspawnMachine) -> None:
    at_leisure(leader.runs_services, f"{leader} runs all services")
    leader.type("rm /var/lib/orders/last && sleep 2 && test -e /var/lib/orders/last")
    assert {each["failures"] for each in leader.status()["services"]} == {0}


def refusal(site: Site, package: Path) -> str:
    """Return what the script says when it refuses."""
    with nothing_changes(site):
        done = upgrade(site, package, check=False)
    assert done.returncode == 1
    assert "The new version refuses" in done.stdout
    return done.stdout


def test_0_10_0_carries_the_settings_over(site: Site):
    """It takes a node that has data and no record of older services for one of 0.9.0."""
    for each in REFUSED.values():
        each.setting.prepare(site)
        for machine in site.machines:
            each.setting.write_services(machine)
    with site.observer.clients[0].away(because="all daemons are stopped"):
        for machine in site.machines:
            machine.type(f"systemctl stop nefia && rm {RECORD}")
        for machine in site.machines:
            machine.type("systemctl start nefia")
        require_working_services(site.serving())
    for machine in site.machines:
        at_leisure(lambda it=machine: it.succeeds(f"grep orders {RECORD}"), "it has its record")


def test_a_plain_installation_is_refused(site: Site):
    with nothing_changes(site):
        assert REFUSED["plain-unit"].names in site.machines[0].type(APT_GET, fails=True)


def test_the_upgrade_is_refused_until_each_setting_is_cured(site: Site, package: Path):
    """The file's mistakes hide the facts of the machine, so it takes two attempts."""
    first = site.machines[0]
    left = dict(REFUSED)
    for _ in range(2):
        said = refusal(site, package)
        for name in [name for name, each in left.items() if each.names in said]:
            left.pop(name).cure.write_services(first)
        first.type(PUSH)
    assert not left
    require_working_services(site.healthy())


def test_an_installation_fails_if_the_daemon_does_not_start_again(site: Site):
    standby = site.machines[-1]
    lead_with(site, site.machines[0])
    drop_in = standby.write("etc/systemd/system/nefia.service.d/broken.conf", BROKEN_START)

    assert "nefia does not start again" in standby.type(APT_GET, fails=True)

    drop_in.unlink()
    standby.type("dpkg --configure nefia && systemctl is-active nefia nefia-guard")
    assert installed(standby).startswith(f"install ok installed {__version__}")


def test_mixed_versions_show_no_drift_and_no_fault(site: Site):
    """Either would stop the script halfway."""
    old, _, new = site.machines
    for leader in (new, old):
        lead_with(site, leader)
        require_working_services(leader)
        members = leader.call("members")["members"]
        assert [each["config_drift"] for each in members] == [None] * 3


def test_the_upgrade_succeeds_and_moves_the_services_once(site: Site, package: Path):
    before = elections(site)

    done = upgrade(site, package)

    assert "All hosts are upgraded." in done.stdout
    assert [__version__ in installed(each) for each in site.machines] == [True] * 3
    causes = [cause for term, cause in elections(site).items() if term not in before]
    assert ["transferred the leadership" in cause for cause in causes] == [True], causes
    require_working_services(site.serving())


def test_each_machine_returns_from_a_reboot_and_runs_the_services(site: Site):
    for machine in site.machines:
        machine.reboot()
        lead_with(site, machine)
        require_working_services(machine)


def test_a_unit_keeps_its_data_by_the_pages_steps(image: Path, package: Path, timeouts):
    """It needs a site of its own, since its data ties the services to one machine."""
    text = f"{SLEEPER}ExecStartPre=sh -c 'echo start >> {RECORDS}'\n"
    ledger = Change(
        files={f"{UNITS}/ledger.service": text},
        on_each=f"mkdir {RECORDS.parent} && systemctl daemon-reload",
        services=[unit("ledger")],
    )
    with scratch() as disks, Site(disks, nspawn(image), network=MANUAL) as site:
        ManualHub(site).form(timeouts)
        site.observer.waive(Check.WRONG_DOWNTIME, because="the client uses only the tunnel")
        holder, *others = site.machines
        lead_with(site, holder)
        ledger.prepare(site)
        ledger.write_services(holder)
        holder.type(PUSH)

        def starts():
            return len(holder.run("cat", str(RECORDS), check=False).stdout.split())

        at_leisure(starts, "it has written")
        assert str(RECORDS.parent) in refusal(site, package)
        declared = unit("ledger", data=[str(RECORDS.parent)], stop_timeout="90s")
        Change(services=[declared]).write_services(holder)
        holder.type(f"nefia data accept && {PUSH}")
        before = starts()

        upgrade(site, package)

        assert site.healthy() is holder
        assert starts() > before
        assert not any(each.succeeds(f"test -e {RECORDS}") for each in others)

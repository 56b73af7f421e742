"""A hub of 0.9.0 with unsafe settings is upgraded by the manual, with the real packages.

The upgrade is refused with nothing changed, or it succeeds. The tests share one hub, and follow its
operator: each refused setting is made and cured with 0.9.0, and then the upgrade goes through.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia import __version__
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine, nspawn
from tests.lab.manual_hub import ManualHub
from tests.lab.network import Network
from tests.lab.observer import Check
from tests.lab.procedures import MANUAL, PUSH, YAML, add_peers, edit, lead_with, own_config
from tests.lab.site import Site
from tests.lab.watches import elections
from tests.lab.without_nftables import run_without_nftables
from tests.trials.package_steps import image_of_release, invocations, upgrade
from tests.trials.units.steps import VIRTUAL_IP, codes, wire
from tests.trials.upgrade_settings import ACCEPTED, REFUSED, REFUSED_REACTORS, Change, command
from tests.waiting import at_leisure

LENIENT_RELEASE = "d02d434"
APT_GET = "apt-get install --yes -o Dpkg::Options::=--force-confold /var/tmp/nefia.deb"
IDLE = "{name: idle, kind: command, run: [sleep, infinity]}"
BROKEN_START = "[Service]\nExecStart=\nExecStart=sh -c 'exit 2'\n"
RECORDS = Path("/var/lib/ledger/records")


@pytest.fixture(scope="module")
def image(debian: str) -> Path:
    return image_of_release(LENIENT_RELEASE, debian)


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


def verdict(machine: NspawnMachine) -> str:
    """Return why `status --check` fails, or "" if it passes."""
    done = machine.run("nefia", "cluster", "status", "--check", check=False)
    return done.stdout + done.stderr if done.returncode else ""


def log_since_start(machine: NspawnMachine) -> str:
    ids = (machine.show(unit, "InvocationID") for unit in ("nefia", "nefia-guard"))
    return machine.run("journalctl", *(f"_SYSTEMD_INVOCATION_ID={it}" for it in ids)).stdout


def require_working_services(leader: NspawnMachine) -> None:
    at_leisure(leader.runs_services, f"{leader} runs all services")
    for each in ACCEPTED.values():
        if each.still_works:
            leader.type(each.still_works)
    assert {each["failures"] for each in leader.status()["services"]} == {0}


def refusal(site: Site, package: Path) -> str:
    """Return what the script says when it refuses."""
    with nothing_changes(site):
        done = upgrade(site, package, check=False)
    assert done.returncode == 1
    assert "The new version refuses" in done.stdout
    return done.stdout


def test_the_upgrade_is_refused_until_each_setting_is_cured(site: Site, package: Path):
    """The file's mistakes hide the facts of the machine, so it takes more than one attempt."""
    for each in REFUSED.values():
        each.setting.make(site)
    left = dict(reversed(REFUSED.items()))
    while left:
        said = refusal(site, package)
        named = [name for name, each in left.items() if each.names in said]
        assert named, f"the refusal names none of {[*left]}"
        for name in named:
            left.pop(name).cure.make(site)
    site.healthy()


def test_the_upgrade_is_refused_for_each_unsafe_reactor(site: Site, package: Path):
    for each in REFUSED_REACTORS.values():
        each.setting.make(site)
        assert each.names in refusal(site, package)
        each.cure.make(site)
    site.healthy()


def test_a_plain_installation_is_refused_too(site: Site):
    first = site.machines[0]
    refused = REFUSED["no-enabled"]
    refused.setting.make(site)
    with nothing_changes(site):
        assert refused.names in first.type(APT_GET, fails=True)
    refused.cure.make(site)


def test_the_accepted_settings_work_with_0_9_0(site: Site):
    for each in ACCEPTED.values():
        each.setting.make(site)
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

    # It ends with the faults of the next test, if they have appeared by then.
    done = upgrade(site, package, "--yes")

    assert "All hosts are upgraded." in done.stdout
    assert [__version__ in installed(each) for each in site.machines] == [True] * 3
    causes = [cause for term, cause in elections(site).items() if term not in before]
    assert ["transferred the leadership" in cause for cause in causes] == [True], causes
    require_working_services(site.serving())


def test_status_has_a_fault_for_each_setting_until_it_is_cured(site: Site):
    faulty = [each for each in ACCEPTED.values() if each.fault]
    for each in faulty:
        wanted = f"code: {each.fault}"
        at_leisure(lambda it=wanted: it in verdict(site.leader()), f"status fails with {wanted}")
    for each in faulty:
        each.cure.make(site)
    site.healthy()


def test_each_machine_returns_from_a_reboot_and_runs_the_services(site: Site):
    for machine in site.machines:
        machine.reboot()
        lead_with(site, machine)
        require_working_services(machine)


def form_plain_cluster(site: Site, timeouts, service: str) -> None:
    for machine in site.machines:
        machine.write(YAML, f"{own_config(machine, timeouts)}services:\n  - {service}\n")
    site.machines[0].type("nefia cluster init")
    for machine in site.machines:
        machine.type("systemctl enable --now nefia")
    add_peers(site)


def test_a_virtual_ip_on_another_link(image: Path, package: Path, timeouts):
    with scratch() as disks, Site(disks, nspawn(image)) as site:
        *others, stray = site.machines
        for machine in others:
            wire(machine, "10.1.0")
        wire(stray, "10.2.0")
        form_plain_cluster(site, timeouts, VIRTUAL_IP)
        at_leisure(
            lambda: "virtual_ip_on_other_link" in codes(stray, "remarks"), "0.9.0 has seen it"
        )

        assert "virtual_ip_on_other_link" in refusal(site, package)

        wire(stray, "10.1.0")
        upgrade(site, package)
        site.healthy()


def test_a_virtual_ip_on_a_kernel_without_nftables(image: Path, package: Path):
    """With longer timeouts than the default ones, the address's lifetime would be enough."""

    def scene() -> None:
        with scratch() as disks, Site(disks, nspawn(image)) as site:
            for machine in site.machines:
                wire(machine, "10.1.0")
            site.observer.waive(Check.TRACEBACK, because="0.9.0 logs one for each socket it lacks")
            form_plain_cluster(site, {}, VIRTUAL_IP)

            said = refusal(site, package)
            assert "weak_fencing" in said
            assert "Traceback" not in said

            for machine in site.machines:
                edit(machine, "services:\n", "ignore_warnings: [weak_fencing]\nservices:\n")
                machine.type("systemctl reload nefia")
            upgrade(site, package)
            for machine in site.machines:
                assert "Traceback" not in log_since_start(machine)
            site.healthy()

    run_without_nftables(scene)


def test_a_cluster_without_mtls_on_public_addresses(image: Path, package: Path, timeouts):
    """It needs a site of its own, whose switch leads nowhere."""
    with scratch() as disks, Site(disks, nspawn(image), network=Network("11.0.0.")) as site:
        form_plain_cluster(site, timeouts, IDLE)
        site.healthy()

        assert "tls_enabled: false" in refusal(site, package)

        for machine in site.machines:
            edit(machine, "  enabled: true\n", "  enabled: true\n  tls_enabled: false\n")
        upgrade(site, package, "--yes")
        site.serving()


def test_a_command_keeps_its_local_data_by_the_pages_steps(image: Path, package: Path, timeouts):
    """It needs a site of its own, since its data ties the services to one machine."""
    ledger = command("ledger", "sh", "-ec", f"echo $NEFIA_TERM >> {RECORDS}; exec sleep infinity")
    with scratch() as disks, Site(disks, nspawn(image), network=MANUAL) as site:
        ManualHub(site).form(timeouts)
        site.observer.waive(Check.WRONG_DOWNTIME, because="the client uses only the tunnel")
        former, *others = site.machines
        lead_with(site, former)
        Change(on_each=f"mkdir {RECORDS.parent}", services=[ledger]).make(site)

        def records():
            return former.run("cat", str(RECORDS), check=False).stdout.split()

        at_leisure(records, "it has written")
        with nothing_changes(site):
            done = upgrade(site, package, check=False)
        assert done.returncode == 1
        assert "Before the upgrade: ledger will move" in done.stdout
        former.type("nefia service stop ledger")
        before = records()

        upgrade(site, package, "--yes")

        assert site.leader() in others
        assert "has other files" in site.leader().type(
            f"nefia data accept {RECORDS.parent}", fails=True
        )
        edit(former, '"name": "ledger"', f'"name": "ledger", "data": ["{RECORDS.parent}"]')
        former.type(f"nefia data accept && {PUSH} && nefia service start ledger")
        at_leisure(lambda: len(records()) > len(before), "it runs on its data again")
        assert records()[: len(before)] == before
        assert not any(each.succeeds(f"test -e {RECORDS}") for each in others)
        assert site.healthy() is former

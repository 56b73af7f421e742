"""No service may show on two machines at once, whatever befalls the processes of nefia.

A test named `without_...` takes one mechanism away, and fails unless that shows.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.network import VIRTUAL_IP, VIRTUAL_IPV6
from tests.lab.observer import Check
from tests.lab.patched import Patch
from tests.lab.site import Site
from tests.lab.sniffer import TUNNEL
from tests.trials.units.faults import (
    NO_WATCHDOG,
    SYSTEMD,
    all_killed,
    frozen,
    guard_and_daemon_stuck,
    guard_stuck,
    needs_freezer,
    without,
)
from tests.trials.units.services import CGROUPS, STUBBORN, running, settled
from tests.trials.units.signs import Signs

LIFETIME_SECONDS = 4.0
"""A virtual IP has a lifetime of 3 s, and the kernel may take another second to remove it."""
NO_FENCE_UNIT = Patch(
    SYSTEMD,
    "            _fence_unit(unit, keeps_loaded=config.is_worker, spares_toggle=is_oneshot),\n",
    "",
)


@pytest.fixture(scope="module")
def signs(site: Site, client) -> Signs:
    return Signs(site, client.host)


def test_a_switchover_stops_the_units_gracefully(site: Site, signs: Signs):
    old, new = settled(site)
    old.run("rm", "-f", "/run/stopped-gracefully")
    assert not signs.overlaps(partial(faults.switchover, to=new))
    get = f"import urllib.request as r; print(r.urlopen('http://{new.ip}').read())"
    assert "Welcome to nginx" in old.run("python3", "-c", get).stdout
    old.run("test", "-e", "/run/stopped-gracefully")
    assert old.run("ls", "/run/nefia-units").stdout == ""
    assert old.run("systemctl", "list-jobs", "--no-legend").stdout == ""
    assert old.run("systemctl", "list-units", "--no-legend", "--all", "nefia-fence-*").stdout == ""
    environment = new.run("cat", "/run/stubborn.env").stdout.splitlines()
    assert {'OWN=a "b" $c \\d', f"NEFIA_TERM={new.status()['term']}"} <= set(environment)


def test_nothing_overlaps_when_all_of_nefia_is_frozen(site: Site, signs: Signs, sized):
    since = f"--since=@{time.time():.6f}"
    assert not signs.overlaps(frozen, sized(1, 4, 20))
    for machine in site.machines:
        journal = machine.run("journalctl", since, f"--unit={STUBBORN}").stdout
        assert "to main process" not in journal, "it was killed by the slow way, systemctl kill"


@needs_freezer
@pytest.mark.parametrize("fault", [guard_stuck, guard_and_daemon_stuck])
def test_nothing_overlaps_when_the_guard_cannot_be_killed(signs: Signs, sized, fault):
    """The wait lets a unit with Restart= come back, if its gate is still open."""
    assert not signs.overlaps(fault, sized(1, 4, 20), then_wait=0.5)


@pytest.mark.parametrize("fault", [faults.freeze, faults.kill, all_killed])
def test_nothing_overlaps_when_the_daemon_fails(signs: Signs, sized, fault):
    assert not signs.overlaps(fault, sized(1, 1, 5))


# With a mechanism taken away.


@needs_freezer
def test_without_watchdog_the_processes_outlive_a_stuck_guard(site: Site, signs: Signs):
    """The daemon makes up for it even in its sandbox, unless it is stuck too."""
    with without(site, NO_WATCHDOG):
        assert not signs.overlaps(guard_stuck)
        assert signs.overlaps(guard_and_daemon_stuck) == set(CGROUPS)


@needs_freezer
def test_without_closing_the_gate_a_unit_comes_back(site: Site, signs: Signs):
    """A unit that is only killed restarts, since the stuck guard keeps its lock."""
    only_kills = Patch(SYSTEMD, "    unit.close_gate()\n    unit.fence()", "    unit.fence()")
    no_stop = Patch("nefia/guard/watchdog.py", "        if units:", "        if False:")
    with without(site, only_kills, no_stop):
        assert signs.overlaps(guard_and_daemon_stuck) == {"stubborn"}


def test_without_kill_timer_the_processes_overlap(site: Site, signs: Signs):
    with without(site, Patch("nefia/guard/loop.py", "self._kill_timer.set(when)", "pass")):
        assert signs.overlaps(frozen) == set(CGROUPS)


def test_without_fence_unit_the_units_overlap(site: Site, signs: Signs):
    with without(site, NO_FENCE_UNIT, NO_WATCHDOG):
        assert signs.overlaps(frozen) == {"nginx", "stubborn"}


def test_without_binds_to_the_units_overlap(site: Site, signs: Signs):
    with without(site, Patch(SYSTEMD, 'f"BindsTo={guard}", ', ""), NO_WATCHDOG):
        assert signs.overlaps(frozen) == {"nginx", "stubborn"}


def test_without_cgroup_kill_a_stubborn_unit_overlaps(site: Site, signs: Signs):
    """Even without the fence unit, a guard that runs ends a unit in time."""
    with without(site, NO_FENCE_UNIT):
        assert not signs.overlaps(faults.freeze)
    no_kill = Patch("nefia/linux/cgroups.py", '_write(group / "cgroup.kill", b"1")', "pass")
    with without(site, NO_FENCE_UNIT, no_kill):
        assert "stubborn" in signs.overlaps(faults.freeze)
        for machine in site.machines:
            machine.run("systemctl", "kill", "--signal=KILL", "nefia-guard", STUBBORN, check=False)


def test_without_guard_unit_a_command_overlaps(site: Site, signs: Signs):
    """systemd empties the cgroup of a guard that has died."""
    spares = Patch("nefia-guard.service", "KillMode=mixed", "KillMode=process")
    with without(site, spares, NO_WATCHDOG):
        assert signs.overlaps(frozen) == {"hidden"}


def test_without_gate_a_follower_starts_a_unit(site: Site):
    with without(site, Patch("nefia/services/systemd_units.py", "exit 1; }}", "exit 0; }}")):
        _, follower = settled(site)
        follower.run("systemctl", "start", "nginx")
        assert len(running(site, "nginx")) == 2


# These come last, since a waiver holds for the rest of the site's life.


def test_after_a_flush_of_nftables_the_addresses_expire(site: Site, signs: Signs, sized):
    site.observer.waive(Check.TWO_OWNERS, because="nftables no longer silences the old leader")

    @contextmanager
    def fault(machine: NspawnMachine) -> Iterator[None]:
        with frozen(machine):
            machine.host.run("nft", "flush", "ruleset")
            yield

    # wireguard-go dies with the guard. A tunnel in the kernel has only nftables.
    in_kernel = [TUNNEL] if Path("/sys/module/wireguard").exists() else []
    overlaps = signs.overlaps(fault, sized(1, 2, 10), then_wait=LIFETIME_SECONDS)
    assert overlaps <= {VIRTUAL_IP, VIRTUAL_IPV6, *in_kernel}
    assert max(signs.lasted[VIRTUAL_IP] + signs.lasted[VIRTUAL_IPV6]) <= LIFETIME_SECONDS


def test_without_nftables_the_addresses_overlap(site: Site, signs: Signs, timeouts):
    if timeouts:
        pytest.skip("with long timeouts, the addresses expire before a successor has them")
    site.observer.waive(Check.TWO_OWNERS, because="nftables no longer silences the old leader")
    accept = Patch("nefia/linux/nftables.py", "_verdict(_DROP)", "_verdict(_ACCEPT)")
    with without(site, accept):
        site.observer.owners.overlaps.clear()
        assert signs.overlaps(frozen) >= {VIRTUAL_IP, VIRTUAL_IPV6}
        assert site.observer.owners.overlaps, "the observer has missed the second owner"

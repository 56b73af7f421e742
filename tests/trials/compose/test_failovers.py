"""A project may never run on two machines at once, whatever befalls nefia and Docker.

A test named `without_...` takes one mechanism away, and fails unless the judges see that.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.lab import faults
from tests.lab.network import VIRTUAL_IP
from tests.lab.patched import Patch
from tests.trials.compose.judges import ALL_JUDGES, LINGER_SECONDS, SERVE, Judges
from tests.trials.compose.machines import DockerHost, docker_frozen, make_image
from tests.trials.compose.steps import push
from tests.trials.units.faults import (
    NO_WATCHDOG,
    SYSTEMD,
    all_killed,
    frozen,
    guard_and_daemon_stuck,
    needs_freezer,
    without,
)

NAME = "my-shop"
PROJECT = """
services:
  web:
    image: web
    command: serve
    ports: ["8080:80"]
    volumes: ["/shared:/shared"]
    restart: always
    stop_grace_period: 1s
"""
SERVICES = f"""services:
  - {{name: vip, kind: address, address: {VIRTUAL_IP}/24}}
  - name: {NAME}
    kind: compose
    file: /srv/shop/compose.yaml
    accept_local_data: [/shared]
    stop_timeout: 10s
"""
"""A switchover takes the whole `stop_timeout` if Docker is frozen."""


@pytest.fixture(scope="module")
def judges(site) -> Judges:
    make_image(site.machines, "web", {"serve": SERVE})
    judges = Judges(site, NAME)
    site.machines[0].write("srv/shop/compose.yaml", PROJECT)
    push(site, SERVICES)
    return judges


def with_docker_frozen(fault):
    @contextmanager
    def both(machine: DockerHost) -> Iterator[None]:
        with ExitStack() as docker:
            docker.enter_context(docker_frozen(machine))
            with fault(machine):
                yield
                docker.close()  # Docker wakes first, and tries to restart the container.
                time.sleep(LINGER_SECONDS)

    return both


OF_NEFIA = [faults.switchover, faults.partition, faults.kill, faults.freeze, frozen, all_killed]
STUCK = pytest.param(guard_and_daemon_stuck, marks=needs_freezer)


@pytest.mark.parametrize("fault", [*OF_NEFIA, STUCK, faults.power_loss])
def test_no_fault_leaves_two_copies(judges, sized, fault):
    for _ in range(sized(1, 2, 10)):
        assert judges.overlaps(fault) == set()


@pytest.mark.parametrize("fault", [*OF_NEFIA, STUCK])
def test_nor_with_docker_frozen(judges, sized, fault):
    for _ in range(sized(1, 2, 10)):
        assert judges.overlaps(with_docker_frozen(fault)) == set()


def start_by_hand(machine: DockerHost) -> None:
    machine.run("docker", "start", "shop-web-1", check=False)


def restart_docker(machine: DockerHost) -> None:
    machine.run("systemctl", "restart", "docker")


@pytest.mark.parametrize("afterwards", [start_by_hand, restart_docker])
def test_nothing_starts_a_fenced_container_again(judges, afterwards):
    """nefia stays frozen there, so the container still has its restart policy."""
    assert judges.overlaps(frozen, afterwards) == set()


@contextmanager
def boot_without_nefia(machine: DockerHost) -> Iterator[None]:
    machine.type("systemctl disable nefia nefia-guard")
    machine.switch_off()
    machine.boot()
    try:
        machine.type("systemctl start docker")
        yield
    finally:
        machine.type("systemctl enable --now nefia")


def test_a_boot_starts_no_container_before_nefia_runs(judges):
    assert judges.overlaps(boot_without_nefia) == set()


# With a mechanism taken away.


def test_without_the_fence_a_frozen_docker_leaves_two_copies(site, judges):
    no_kill = Patch("nefia/linux/cgroups.py", '_write(group / "cgroup.kill", b"1")', "pass")
    no_fence_unit = Patch(SYSTEMD, "            _fence_unit(gated, after=needed),\n", "")
    with without(site, no_kill, no_fence_unit, NO_WATCHDOG):
        assert judges.overlaps(with_docker_frozen(frozen)) == ALL_JUDGES


@needs_freezer
def test_without_closing_the_slice_a_container_comes_back(site, judges):
    """The watchdog alone fences here, so that nothing stops the slice."""
    only_watchdog = Patch("nefia/guard/watchdog.py", "        if units:", "        if False:")
    with without(site, only_watchdog):
        assert judges.overlaps(guard_and_daemon_stuck) == set()
    stays_open = Patch(SYSTEMD, "cgroups.limit_descendants(group, 0)", "pass")
    with without(site, only_watchdog, stays_open):
        assert judges.overlaps(guard_and_daemon_stuck) == ALL_JUDGES


def test_the_fence_unit_alone_is_enough(site, judges):
    with without(site, NO_WATCHDOG):
        assert judges.overlaps(with_docker_frozen(frozen)) == set()


def test_without_the_gate_a_boot_starts_a_second_copy(site, judges):
    no_gate = Patch("nefia/services/compose/gates.py", "AssertPathExists={GATES}/{name}\n", "")
    with without(site, no_gate):
        assert judges.overlaps(boot_without_nefia) == ALL_JUDGES

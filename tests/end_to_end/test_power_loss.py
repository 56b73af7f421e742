"""A hook's `on_demote` after its daemon, or daemon and guard together, have died."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nefia.services.guarded import promotion_file
from tests.lab import faults
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.waiting import until

pytestmark = pytest.mark.realtime


def said(daemon: Daemon) -> list[str]:
    return daemon.log.with_name("said").read_text().split()


@pytest.fixture
def promoted(workdir: Path) -> Iterator[Daemon]:
    (workdir / "said").touch()
    on, off = (["sh", "-c", f"echo {word} >> {workdir}/said"] for word in ("on", "off"))
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        (daemon,) = cluster.daemons
        hook = {"name": "dhcp", "kind": "hook", "on_promote": on, "on_demote": off}
        daemon.configure(services=[hook])
        cluster.form()
        until(lambda: said(daemon) == ["on"], "the hook is promoted")
        yield daemon


def test_it_runs_although_no_service_is_left(promoted: Daemon) -> None:
    with faults.kill_with_guard(promoted):
        until(lambda: not promoted.guard_pid, "the guard is dead")
        promoted.configure(services=[])
    until(lambda: said(promoted) == ["on", "off"], "the hook is demoted")
    until(lambda: not promotion_file.exists(promoted.state_dir), "and forgotten")


def test_it_runs_although_the_node_cannot_start(promoted: Daemon) -> None:
    with faults.kill_with_guard(promoted):
        until(lambda: not promoted.guard_pid, "the guard is dead")
        (promoted.state_dir / "cluster" / "restoring").touch()
        assert promoted.cli("daemon").returncode != 0
        assert said(promoted) == ["on", "off"]


def test_it_runs_once_if_the_guard_outlives_the_daemon(promoted: Daemon) -> None:
    promoted.kill()
    promoted.start()
    until(lambda: said(promoted).count("on") == 2, "the hook is promoted again")
    assert promoted.stop() == 0
    assert said(promoted) == ["on", "off", "on", "off"]
    assert not promotion_file.exists(promoted.state_dir)

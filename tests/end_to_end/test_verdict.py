"""On real daemons, `status`, `why`, MCP and the status page tell the same bad news."""

import json
import os
import re
import shutil
import urllib.request
from pathlib import Path

import pytest
import trio

from nefia.base.errors import EXIT_DEGRADED, EXIT_NO_LEADER
from nefia.storage.interface import LOW_BYTES
from tests.cli.mcp.stdio_agent import agent, done
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.disks import needs_mount, small_disk
from tests.processes import free_ports
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(240)]


def codes(daemon: Daemon, command: str) -> set[str]:
    shown = daemon.cli(*command.split())
    assert shown.returncode == 0, shown.stderr
    return {*re.findall(r"(?m)^ +code: (\w+)", shown.stdout + shown.stderr)}


def agents_status(daemon: Daemon) -> dict:
    async def ask():
        async with agent(daemon, "--read-only") as client:
            return await done(client, "status")

    return trio.run(ask)


@pytest.mark.release
def test_status_names_a_dead_member_and_a_lost_majority(workdir: Path) -> None:
    with new_cluster(workdir, raft=PATIENT) as cluster:
        leader = cluster.form().wait_healthy()
        survivor, dead = (each for each in cluster.daemons if each is not leader)
        until(lambda: survivor.cli("status").stderr == "", "nothing is wrong")

        dead.kill()
        until(lambda: "member_unreachable" in codes(survivor, "status"), "a follower names it")
        assert f"fault: {dead.node_id} ({dead.address})" in survivor.cli("status").stderr

        leader.kill()
        until(lambda: "no_leader" in codes(survivor, "status"), "the survivor says so")
        shown = survivor.cli("cluster", "status")
        assert shown.returncode == 0
        assert len(shown.stdout.splitlines()) == 4
        assert "verdict: All clients are affected" in shown.stderr
        assert "Start the daemons that are down" in shown.stderr
        assert survivor.cli("status", "--check").returncode == EXIT_DEGRADED
        assert agents_status(survivor)["verdict"]["conditions"][0]["code"] == "no_leader"

        refused = survivor.cli("cluster", "history")
        assert refused.returncode == EXIT_NO_LEADER
        assert "add --local" in refused.stderr
        survivor.ok("cluster", "history", "--local")


@needs_mount
def test_every_node_names_the_full_disk_of_a_follower(workdir: Path) -> None:
    cluster = new_cluster(workdir, raft=PATIENT)
    leader, other, full = cluster.daemons
    [port] = free_ports(1)
    other.configure(http={"listen": f"127.0.0.1:{port}"})
    ballast = full.state_dir / "ballast"
    with small_disk(full.state_dir, mib=2 * LOW_BYTES >> 20), cluster:
        cluster.form().lead_with(leader)
        until(lambda: not codes(other, "status"), "nothing is wrong")
        with ballast.open("wb") as file:  # This takes no room in the disk's sparse image.
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(full.state_dir).free - 2**26)
        until(lambda: codes(other, "status") == {"low_disk"}, "another follower knows", 90)

        for daemon in cluster.daemons:
            for command in ("status", "why", "cluster watch"):
                assert codes(daemon, command) == {"low_disk"}, (daemon.node_id, command)
        status = agents_status(leader)
        assert status["healthy"]
        assert not status["verdict"]["is_ok"]
        assert f"low_disk on {full.node_id}" in status["verdict"]["next_step"]
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/overview", timeout=10) as page:
            overview = json.load(page)
        assert [each["code"] for each in overview["verdict"]["conditions"]] == ["low_disk"]
        assert overview["degraded"] == []
        leader.ok("status", "--check")
        assert full.cli("status", "--check").returncode == EXIT_DEGRADED

        ballast.unlink()
        until(lambda: not codes(other, "status"), "the warning is gone", 90)

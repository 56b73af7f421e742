"""The workers' socket of whole daemons, on simulated time."""

import grp
import json
import os
import stat
from pathlib import Path

import pytest
import trio

import nefia
from nefia.base.errors import InvalidConfiguration, NotFound, Permission
from nefia.cli.framework import Setup
from nefia.config import load
from tests.daemon.clients import call, grant
from tests.daemon.commands import alone
from tests.tls.cluster import error_of, tls_cluster

simulated = pytest.mark.simulated
GROUP = grp.getgrgid(os.getegid()).gr_name


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@simulated
@pytest.mark.release
async def test_a_worker_on_a_follower_works_through_a_failover():
    async with tls_cluster(formed=False) as cluster:
        clients = [grant(each, claim=["build"], push=["build"]) for each in cluster.members]
        await cluster.form()
        leader, client = cluster.members[0], clients[1]
        await leader.ask("session_open", host="web-1")
        other = (await leader.ask("queue_push", queue="payroll", payload=1))["task"]["id"]
        pushed = await call(client.push, {"n": 1}, queue="build")
        task = await call(client.claim, "build", wait=5, lease=300)
        await call(client.extend, task, 600)
        await leader.kill()
        client.timeout = 120
        await call(client.ack, task, "built")
        assert (await call(client.task, pushed.id)).result == "built"
        assert isinstance(await error_of(call(client.task, other)), Permission)
        assert isinstance(await error_of(call(client.task, "99")), NotFound)
        for action in ("status", "session_list", "watch", "queue_list"):
            assert isinstance(await error_of(call(client.call, action)), Permission)


@simulated
async def test_the_directory_outlives_a_restart():
    async with tls_cluster(formed=False) as cluster:
        client = grant(cluster.members[0], push=["build"], group=GROUP)
        umask = os.umask(0o077)  # as in the shipped unit
        try:
            member = await alone(cluster)
        finally:
            os.umask(umask)
        assert (mode_of(client.socket.parent), mode_of(client.socket)) == (0o755, 0o660)
        mounted = os.open(client.socket.parent, os.O_DIRECTORY)  # A mount holds the inode too.
        try:
            await member.kill()
            await member.start()
            inside = nefia.Client(f"/proc/self/fd/{mounted}/workers.sock", timeout=120)
            assert (await call(inside.push, 1, queue="build")).id == "1"
        finally:
            os.close(mounted)


@pytest.mark.release
@simulated
async def test_a_reload_opens_changes_and_closes_it():
    async with tls_cluster(formed=False) as cluster:
        client = grant(cluster.members[0])
        member = await alone(cluster)
        assert not client.socket.parent.exists()

        grant(member, claim=["build"])
        await member.daemon._reload()
        assert mode_of(client.socket) == 0o600
        async with await trio.open_unix_socket(client.socket) as waiting:
            claim = {"action": "queue_claim", "queue": "build", "worker": "w", "wait": "1h"}
            await waiting.send_all(json.dumps(claim).encode() + b"\n")
            await trio.sleep(1)
            grant(member, claim=["other"])
            await member.daemon._reload()
            await member.ask("queue_push", queue="build", payload=1)
            assert await waiting.receive_some() == b""
        assert (await member.ask("queue_get", id="1"))["task"]["state"] == "pending"
        assert isinstance(await error_of(call(client.claim, "build")), Permission)

        grant(member)
        await member.daemon._reload()
        await trio.sleep(1)
        assert list(client.socket.parent.iterdir()) == []


@pytest.mark.release
@simulated
async def test_a_directory_that_others_can_write_to_is_a_warning_and_stops_nothing():
    async with tls_cluster(formed=False) as cluster:
        client = grant(cluster.members[0], claim=["build"])
        client.socket.parent.mkdir()
        client.socket.parent.chmod(0o777)
        member = await alone(cluster)
        assert "could replace the socket" in member.warning
        assert not client.socket.exists()
        client.socket.parent.chmod(0o755)
        await member.daemon._reload()
        assert "socket" not in member.warning
        assert await call(client.claim, "build") is None


@pytest.mark.parametrize(
    ("section", "why"),
    [
        ("{claim: [_reactor]}", "nefia's own"),
        ("{push: [_reactor]}", "nefia's own"),
        ("{claim: [a], group: no-such-group}", "not a group of this machine"),
        ("{claim: [a], directory: state}", "would get the admin socket"),
        ("{claim: [a], directory: .}", "would get the admin socket"),
    ],
)
def test_a_wrong_section_is_refused(tmp_path, section, why):
    path = tmp_path / "nefia.yaml"
    path.write_text(f"worker_socket: {section}")
    with pytest.raises(InvalidConfiguration, match=why):
        load(path, state_dir=str(tmp_path / "state"), environ={}, is_root=False)


def test_clients_follow_the_variable_unless_an_option_names_the_daemon(monkeypatch):
    monkeypatch.setenv("NEFIA_SOCKET", "/mnt/workers.sock")
    setup = Setup()
    assert nefia.Client().socket == setup.socket_path() == Path("/mnt/workers.sock")
    setup.state_dir = "/srv/nefia"
    assert setup.socket_path() == Path("/srv/nefia/admin.sock")

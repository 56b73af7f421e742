"""An agent runs commands with the official MCP client, the real worker and a real sshd."""

from contextlib import ExitStack

import pytest
import trio

from tests.cli.mcp.stdio_agent import agent, done
from tests.end_to_end.fleet import NEEDS_FLEET, Fleet
from tests.lab import faults
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, NEEDS_FLEET]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        fleet = Fleet(tmp_path_factory.mktemp("agent"), stack, nodes=3)
        for daemon in fleet.cluster.daemons:
            if daemon is not fleet.daemon:
                fleet.start_worker(daemon)
        yield fleet


def follower_of(fleet):
    leader = fleet.cluster.wait_healthy()
    return next(each for each in fleet.cluster.daemons if each is not leader)


def outcomes(report):
    return [(it["state"], it["exit_code"], it["untrusted"]["output"]) for it in report["commands"]]


async def ended(client, report):
    while not report["is_finished"]:
        report = await done(client, "command.wait", ids=[it["id"] for it in report["commands"]])
    return report


async def test_a_failed_command_is_retried_once_its_cause_is_repaired(fleet):
    call = {"command": f"cat {fleet.directory}/patch 2>&-", "key": "patch", "hosts": ["web-1"]}
    async with agent(follower_of(fleet), "--command-queue=fleet") as client:
        failed = await ended(client, await done(client, "command.run", **call))
        assert outcomes(failed) == [("failed", 1, "")]
        (fleet.directory / "patch").write_text("patched\n")
        ids = [failed["commands"][0]["id"]]
        retried = await done(client, "command.retry", ids=ids, state="failed")
        assert outcomes(await ended(client, retried)) == [("succeeded", 0, "patched\n")]


async def test_a_failure_names_the_later_command_that_its_retry_may_undo(fleet):
    async with agent(follower_of(fleet), "--command-queue=fleet") as client:
        ids = []
        for command in ("false", "true"):
            begun = await done(client, "command.run", command=command, key=command, hosts=["web-1"])
            ids.append((await ended(client, begun))["commands"][0]["id"])
        failed, later = ids

        [shown] = (await done(client, "command.wait", ids=[failed]))["commands"]
        assert f"command {later} " in shown["detail"]
        retried = await done(client, "command.retry", ids=[failed], state="failed")
        assert f"command {later}." in retried["summary"]


async def test_a_command_in_a_session_runs_in_its_directory(fleet):
    node = follower_of(fleet)
    opened = node.call("session_open", host="web-2", cwd=str(fleet.directory), forward=True)
    call = {"command": "pwd", "key": "where", "session": opened["session"]["id"]}
    async with agent(node, "--command-queue=fleet") as client:
        report = await ended(client, await done(client, "command.run", **call))
    assert outcomes(report) == [("succeeded", 0, f"{fleet.directory}\n")]


async def test_a_cancellation_stops_the_command(fleet):
    begun = fleet.directory / "begun"
    call = {"command": f"echo so far; touch {begun}; sleep 1000", "key": "hang", "hosts": ["web-3"]}
    async with agent(follower_of(fleet), "--command-queue=fleet") as client:
        [hanging] = (await done(client, "command.run", **call, wait_seconds=0))["commands"]
        await trio.to_thread.run_sync(until, begun.exists, "the command runs")
        report = await ended(client, await done(client, "command.cancel", ids=[hanging["id"]]))
    [(state, _, output)] = outcomes(report)
    assert state == "cancelled"
    assert output.startswith("so far\n")


async def test_commands_outlast_the_leader_during_the_call(fleet):
    runs = fleet.directory / "runs"
    go = fleet.directory / "go"
    hosts = ["web-4", "web-5"]
    command = f"echo >>{runs}; until [ -e {go} ]; do sleep 0.1; done; echo patched"
    call = {"command": command, "key": "upgrade", "hosts": hosts}

    def kill_the_leader():
        until(lambda: runs.exists() and runs.read_text() == "\n\n", "both commands run")
        with faults.kill(fleet.cluster.wait_leader()):
            fleet.cluster.wait_leader()
        go.touch()

    async with agent(follower_of(fleet), "--command-queue=fleet") as client:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, kill_the_leader)
            report = await ended(client, await done(client, "command.run", **call))
        again = await done(client, "command.run", **call)
    assert outcomes(report) == outcomes(again) == [("succeeded", 0, "patched\n")] * 2
    assert runs.read_text() == "\n\n"

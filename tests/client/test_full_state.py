"""A running task's push finds room in a full state, with no change to the task's code."""

import pytest

import nefia
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.client import kept_connections
from nefia.state import commands as c
from tests.cli.fake_daemon import run
from tests.client.event_loops import in_both_loops
from tests.client.queue_daemon import QueueDaemon
from tests.state.dying import at_level
from tests.state.filling import MIB, fill, push


@pytest.fixture
def daemon(tmp_path):
    with QueueDaemon(tmp_path) as daemon:
        at_level(NEWEST_LEVEL, daemon.driver).do(c.SetStateLimit(MIB))
        daemon.accepted = fill(daemon.driver, lambda _: push(b'"%b"' % (b"x" * 50_000)))
        daemon.socket = tmp_path / "admin.sock"
        yield daemon
    kept_connections.close_idle()


def test_the_function_of_a_worker_pushes(daemon):
    client = nefia.Client(daemon.socket, timeout=0.1)

    def do(task, lease):
        if task.id == "3":  # A push has a slot from the second on.
            worker.stop()
        client.push(task.payload)

    worker = nefia.Worker(client, "default", do)
    worker.run()
    assert daemon.driver.machine.queue_stats()["default"].done == 3
    with pytest.raises(nefia.Overloaded):
        client.push("x" * 50_000)


@in_both_loops
async def test_the_function_of_an_async_worker_pushes(daemon):
    client = nefia.AsyncClient(daemon.socket, timeout=0.3)

    async def do(task, lease):
        worker.stop()
        await client.push(task.payload)

    worker = nefia.AsyncWorker(client, "default", do)
    await worker.run()
    assert daemon.driver.machine.queue_stats()["default"].done == 1


@pytest.fixture
def in_command(daemon, monkeypatch, tmp_path):
    monkeypatch.setenv("NEFIA_STATE_DIR", str(tmp_path))
    task = daemon.driver.claim()
    monkeypatch.setenv("NEFIA_TASK_ID", task.id)
    monkeypatch.setenv("NEFIA_TOKEN", str(task.token))
    return task


def test_the_command_of_queue_work_pushes(daemon, in_command):
    pushed = run("queue", "push", in_command.payload.decode())
    assert pushed.stdout == f"{daemon.accepted + 1}\n"


def test_a_daemon_without_the_reserve_still_says_that_it_is_full(daemon, in_command):
    def older(request):
        if request.params.by_task:
            return nefia.InvalidArgument('"by_task" is no parameter')
        return nefia.Overloaded("the state is full")

    daemon.answers["queue_push"] = older
    with pytest.raises(nefia.Overloaded):
        nefia.Client(daemon.socket).push(1)
    assert "the state is full" in run("queue", "push", "1").stderr

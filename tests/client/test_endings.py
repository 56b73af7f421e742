"""A worker says how each attempt has ended."""

import sys

import pytest

import nefia
from nefia.api.task_facts import Ending, lease_expiry
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.cli.worker.attempts import Secrets
from nefia.cli.worker.task_command import TaskCommand
from nefia.client import kept_connections
from nefia.client.held_tasks import Lease
from nefia.client.reports import AttemptFailed
from tests.cli.fake_daemon import TASK
from tests.client.queue_daemon import QueueDaemon
from tests.state.dying import at_level

LIKE_A_COMMAND = {"exit_code": 1, "output": "", "omitted_bytes": 0}


@pytest.fixture
def daemon(tmp_path):
    with QueueDaemon(tmp_path) as daemon:
        at_level(NEWEST_LEVEL, daemon.driver)
        daemon.client = nefia.Client(tmp_path / "admin.sock")
        yield daemon
    kept_connections.close_idle()


def return_once(daemon, result):
    def do(task, lease):
        worker.stop()
        return result

    daemon.push([1])
    worker = nefia.Worker(daemon.client, "", do)
    worker.run()
    return daemon.client.task("1")


def test_a_function_that_returns_has_succeeded(daemon):
    assert return_once(daemon, LIKE_A_COMMAND).ending == "succeeded"


def test_a_daemon_that_knows_no_ending_gets_the_result(daemon):
    exchange = daemon.answers["queue_exchange"]

    def older(request):
        if any(report.ending for report in request.params.reports):
            return nefia.InvalidArgument('"ending" is no parameter')
        return exchange(request)

    daemon.answers["queue_exchange"] = older
    task = return_once(daemon, 7)
    assert (task.state, task.result, task.error) == ("done", 7, "")


def test_the_task_of_such_a_daemon_has_its_facts():
    dead = {"state": "dead", "error": lease_expiry("w"), "key": "backup@2027-01"}
    task = nefia.Task.from_json(TASK | dead)
    assert (task.ending, task.schedule) == ("unknown", "backup@")


@pytest.mark.parametrize(
    ("script", "ending"),
    [
        ("exit 1", Ending.FAILED),
        ("sleep 60", Ending.FAILED),
        ("echo; sleep 60", Ending.UNKNOWN),
    ],
)
def test_only_an_interruption_of_a_command_is_unknown(script, ending, monkeypatch):
    command = TaskCommand(
        argv=("sh", "-c", script),
        secrets=Secrets({}, ()),
        is_raw=False,
        prints_output=True,
        time_limit=0.01 if script == "sleep 60" else None,
        lease_seconds=30,
        retry_on=None,
        retry_after=None,
    )
    printing = sys.modules[TaskCommand.__module__]
    monkeypatch.setattr(printing, "_print", lambda chunk: chunk and command.stop_all())
    lease = Lease()
    lease._until = float("inf")
    with pytest.raises(AttemptFailed) as raised:
        command.run(nefia.Task.from_json(TASK), lease)
    assert raised.value.ending is ending

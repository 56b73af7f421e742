"""What `nefia.Worker` accepts as work, and what it stores about that work."""

import functools
import json
import signal
import subprocess
import sys

import pytest

import nefia
from tests.cli.fake_daemon import TASK, FakeDaemon
from tests.manual.pages import program
from tests.waiting import until

ANSWER = {"task": TASK}
USUAL = dict.fromkeys(("queue_claim", "queue_extend", "queue_ack", "queue_fail"), ANSWER)


@pytest.fixture
def client(tmp_path):
    return nefia.Client(tmp_path / "admin.sock")


def sent(daemon, action):
    return [each.params for each in daemon.requests if each.action == action]


async def coroutine(task, lease):
    pass


def generator(task, lease):
    yield


async def async_generator(task, lease):
    yield


class AsyncCallable:
    async def __call__(self, task, lease):
        pass


class Awaitable:
    def __init__(self, task, lease):
        pass

    def __await__(self):
        yield


DEFERRING = [coroutine, generator, async_generator, AsyncCallable(), functools.partial(coroutine)]


@pytest.mark.parametrize("do", DEFERRING)
def test_a_function_that_would_not_run_is_refused(client, do):
    with pytest.raises(nefia.InvalidArgument, match="would never run"):
        nefia.Worker(client, "mail", do)


@pytest.mark.parametrize("do", [*DEFERRING, Awaitable])
def test_work_that_a_wrapper_has_deferred_is_not_acknowledged(client, tmp_path, do):
    def wrapper(task, lease):
        worker.stop()
        return do(task, lease)

    worker = nefia.Worker(client, "mail", wrapper)
    with FakeDaemon(tmp_path, **USUAL) as daemon, pytest.raises(nefia.InvalidArgument):
        worker.run()
    [failure] = sent(daemon, "queue_fail")
    assert "would never run" in failure.error
    assert sent(daemon, "queue_ack") == []


def test_the_guides_async_program(client, tmp_path):
    text = program("docs/guides/queue.md", "async_worker.py")
    claimed = {"task": TASK | {"payload": {"number": 7}}}
    argv = [sys.executable, "-c", text, str(client.socket), "squares"]
    with (
        FakeDaemon(tmp_path, **USUAL | {"queue_claim": claimed}) as daemon,
        subprocess.Popen(argv, stderr=subprocess.DEVNULL) as process,
    ):
        try:
            acks = until(lambda: sent(daemon, "queue_ack"), "a task is done")
            process.send_signal(signal.SIGINT)
            process.wait(30)
        finally:
            process.kill()
    assert json.loads(acks[0].result.text) == {"squared": 49}

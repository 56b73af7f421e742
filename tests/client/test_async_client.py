"""`nefia.AsyncClient`. Its retries are those of `nefia.Client`, and have their tests there."""

import asyncio
import inspect
import json
import socket
import subprocess
import sys
import threading

import anyio
import pytest

import nefia
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.client import calls, kept_connections, pipelines
from tests.cli.fake_daemon import TASK, FakeDaemon
from tests.client.event_loops import at_once, in_both_loops, soon
from tests.client.queue_daemon import QueueDaemon
from tests.state.dying import at_level


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "RETRY_SECONDS", 0.01)
    yield nefia.AsyncClient(tmp_path / "admin.sock")
    kept_connections.close_idle()


@pytest.fixture
def daemon(tmp_path):
    with QueueDaemon(tmp_path) as daemon:
        at_level(NEWEST_LEVEL, daemon.driver)
        yield daemon


@pytest.fixture
def listener(client):
    """A daemon that the test plays itself."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(client.socket))
        listener.listen()
        listener.settimeout(60)
        yield listener


def greeted(listener):
    connection, _ = listener.accept()
    connection.settimeout(60)
    connection.sendall(answer_to(connection.recv(1000), {}))
    return connection


def answer_to(line, result):
    answer = {"seq": json.loads(line)["seq"], "ok": True, "result": result}
    return json.dumps(answer).encode() + b"\n"


def payloads(daemon):
    return sorted(json.loads(task.payload) for task in daemon.tasks())


@pytest.mark.parametrize(
    ("blocking", "awaited"),
    [(nefia.Client, nefia.AsyncClient), (nefia.KvClient, nefia.AsyncKvClient)],
)
def test_it_has_the_methods_of_the_blocking_client(blocking, awaited):
    def methods(kind):
        found = inspect.getmembers(kind, inspect.isfunction)
        return {name: inspect.signature(it).parameters for name, it in found if name[0] != "_"}

    assert methods(awaited) == methods(blocking)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("program", "loaded"),
    [
        ("nefia.Client, nefia.Worker", []),
        ("nefia.AsyncClient, nefia.AsyncWorker", []),
        ("import asyncio; asyncio.run(nefia.AsyncClient(sys.argv[1]).push(1))", ["asyncio"]),
    ],
)
def test_no_event_loop_is_imported_but_the_programs_own(client, daemon, program, loaded):
    shown = "print(*{'asyncio', 'trio', 'anyio'} & sys.modules.keys())"
    argv = [sys.executable, "-c", f"import sys, nefia; {program}; {shown}", client.socket]
    assert subprocess.check_output(argv, text=True).split() == loaded


@in_both_loops
async def test_any_action_can_be_called_by_its_name(client, daemon):
    answer = await client.call("queue_push", payload=7)
    assert answer["task"]["payload"] == 7
    assert payloads(daemon) == [7]


@in_both_loops
async def test_concurrent_pushes_are_written_together(client, listener):
    def serve():
        with greeted(listener) as connection:
            lines = connection.recv(1 << 20).splitlines()
            for line in reversed(lines):
                task = TASK | {"payload": json.loads(line)["payload"]}
                connection.sendall(answer_to(line, {"task": task, "changed": True}))
        return len(lines)

    pushes = [nefia.AsyncClient(client.socket).push(number) for number in range(64)]
    written, *tasks = await at_once(anyio.to_thread.run_sync(serve), *pushes)
    assert written == 64
    assert [task.payload for task in tasks] == [*range(64)]


@pytest.mark.release
@in_both_loops
async def test_many_calls_take_few_connections(client, daemon):
    tasks = await at_once(*[client.push(number) for number in range(300)])
    assert [task.payload for task in tasks] == payloads(daemon) == [*range(300)]
    assert len(daemon._clients) <= pipelines.MAX_BATCHES
    assert not pipelines._pipelines


@in_both_loops
async def test_on_a_services_socket_the_calls_spread_over_the_connections(client, daemon):
    path = client.socket.with_name("service.sock")
    path.symlink_to(client.socket)
    await at_once(*[nefia.AsyncClient(path).push(number) for number in range(32)])
    assert len(daemon._clients) > 1


@in_both_loops
async def test_a_refused_push_fails_alone(client, daemon):
    await client.push("first", key="k")
    deep = json.loads("[" * 300 + "]" * 300)
    large = "x" * 200_000
    outcomes = await at_once(
        client.push("a"), client.push("second", key="k"), client.push(deep), client.push(large)
    )
    kinds = [nefia.Task, nefia.Conflict, nefia.InvalidArgument, nefia.Task]
    assert [type(each) for each in outcomes] == kinds
    assert payloads(daemon) == ["a", "first", large]


@in_both_loops
async def test_a_batch_whose_connection_breaks_is_pushed_once(client, daemon):
    push = daemon.answers["queue_push"]

    def break_off(request):
        answer = push(request)
        if len(daemon.requests) == 3:
            raise ConnectionResetError
        return answer

    daemon.answers["queue_push"] = break_off
    tasks = await at_once(*[client.push(number) for number in range(10)])
    assert [task.payload for task in tasks] == payloads(daemon) == [*range(10)]
    assert len(daemon.requests) == 11


@pytest.mark.release
@in_both_loops
async def test_a_push_without_an_answer_can_be_repeated_by_the_blocking_client(client, daemon):
    push = daemon.answers["queue_push"]
    daemon.answers["queue_push"] = lambda request: push(request) and None
    client.timeout = 0.5
    with pytest.raises(nefia.OutcomeUnknown) as unknown:
        await client.push(1)
    await soon(daemon.tasks, "the push has arrived")
    daemon.answers["queue_push"] = push
    nefia.Client(client.socket).push(1, request_id=unknown.value.details["request_id"])
    assert payloads(daemon) == [1]


@in_both_loops
async def test_without_a_daemon_nothing_has_changed(client):
    client.timeout = 0.05
    errors = await at_once(client.push(1), client.push(2), client.claim())
    assert [(type(each), each.changed) for each in errors] == [(nefia.NoDaemon, False)] * 3


@in_both_loops
async def test_a_cancelled_push_retires_its_slot_and_spares_its_batch(client, daemon):
    for _ in range(2):
        await at_once(client.push(0), client.push(0))
    push = daemon.answers["queue_push"]
    go_on = threading.Event()
    daemon.answers["queue_push"] = lambda request: go_on.wait(60) and push(request)
    scope = anyio.CancelScope()

    async def cancelled():
        with scope:
            await client.push(1)

    async def cancel():
        await soon(lambda: len(daemon.requests) > 4, "the batch has arrived")
        scope.cancel()
        await anyio.wait_all_tasks_blocked()
        go_on.set()

    _, spared, _ = await at_once(cancelled(), client.push(2), cancel())
    assert spared.payload == 2
    await soon(lambda: len(daemon.tasks()) == 6, "both pushes have happened")
    await at_once(client.push(3), client.push(3))
    slots = [(each.params.payload.text, each.params.slot) for each in daemon.requests]
    retired = dict(slots)[b"1"]
    assert retired
    assert (b"3", retired) not in slots


async def test_a_push_that_is_cancelled_already_is_not_sent(client, daemon):
    for _ in range(10):
        with anyio.CancelScope() as scope:
            scope.cancel()
            await client.push(1)
    await client.push(2)
    assert payloads(daemon) == [2]


@in_both_loops
async def test_a_cancelled_claim_leaves_its_answer_unread(client, listener):
    """That is how the daemon learns that it must take the task back."""
    async with anyio.create_task_group() as group:
        group.start_soon(client.claim)
        connection = await anyio.to_thread.run_sync(greeted, listener)
        line = await anyio.to_thread.run_sync(connection.recv, 1000)
        connection.sendall(answer_to(line, {"task": TASK}))
        group.cancel_scope.cancel()
    with connection, pytest.raises(ConnectionResetError):
        connection.recv(1)


def test_a_program_that_has_cancelled_all_its_tasks_can_still_push(client, daemon):
    async def main():
        pushing = asyncio.create_task(client.push(1))
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.wait([pushing])
        await client.push(2)

    asyncio.run(main())
    assert payloads(daemon) == [2]


@in_both_loops
async def test_a_listing_may_be_left_before_its_end(client, tmp_path):
    def page(request):
        cursor = request.params.cursor
        return {"tasks": [TASK | {"id": f"{cursor}{n}"} for n in (1, 2)], "cursor": f"{cursor}9"}

    ids = []
    with FakeDaemon(tmp_path, queue_list=page):
        async for task in client.tasks():
            ids.append(task.id)
            if len(ids) == 3:
                break
    assert ids == ["1", "2", "91"]

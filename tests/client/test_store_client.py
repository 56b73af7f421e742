"""The connections and slots of `nefia.Client().kv`, against the real admin server."""

import logging
import os
import pickle
import socket
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from types import SimpleNamespace

import pytest
import trio

import nefia
from nefia.admin import server
from nefia.client import calls, kept_connections, typed_client
from nefia.client.admin_client import AdminClient
from nefia.client.attempts import SLOTS, IdleSlots
from nefia.testing import Store

WRITTEN = {"key": "a", "version": 1}
FOUND = WRITTEN | {"value": "1"}


@pytest.fixture(autouse=True)
def _short_pauses_and_no_leftovers(monkeypatch):
    monkeypatch.setattr(calls, "RETRY_SECONDS", 0.01)
    SLOTS.retire_all()
    SLOTS.give_back(SLOTS.borrow())  # A slot's first write would go without it.
    yield
    kept_connections.close_idle()


@pytest.fixture
def client(tmp_path):
    return nefia.Client(tmp_path / "admin.sock")


@contextmanager
def daemon_in(directory, **given):
    """Run the admin server in a thread. An answer is a result, an error or a function."""
    answers = {"kv_connect": {}, "kv_put": WRITTEN, "kv_get": FOUND} | given
    daemon = SimpleNamespace(requests=[])
    started = Future()

    def handle(request, reply):
        daemon.requests.append(request)
        answer = answers[request.action]
        reply(answer(request) if callable(answer) else answer)

    async def serve():
        async with trio.open_nursery() as nursery:
            await nursery.start(server.serve_admin, directory / "admin.sock", handle)
            started.set_result((trio.lowlevel.current_trio_token(), nursery.cancel_scope))

    thread = threading.Thread(target=trio.run, args=(serve,), daemon=True)
    thread.start()
    token, scope = started.result(30)
    try:
        yield daemon
    finally:
        token.run_sync_soon(scope.cancel)
        thread.join()


def connections_to(daemon):
    return sum(each.action == "kv_connect" for each in daemon.requests)


def puts(daemon):
    return [each.params for each in daemon.requests if each.action == "kv_put"]


def echo(request):
    return {"key": "a", "version": int(request.params.value)}


def in_turn(*answers):
    left = list(answers)
    return lambda request: left.pop(0) if len(left) > 1 else left[0]


def test_the_calls_of_a_process_share_a_connection_and_a_slot(client, tmp_path):
    with daemon_in(tmp_path) as daemon:
        client.kv.put("a", "1")
        nefia.Client(client.socket).kv.get("a")
        pickle.loads(pickle.dumps(client.kv)).put("a", "2")
    first, second = puts(daemon)
    assert connections_to(daemon) == 1
    assert (second.slot, second.slot_counter) == (first.slot, first.slot_counter + 1)
    assert second.request_id != first.request_id


def test_the_queue_and_the_sessions_share_that_connection(client, tmp_path):
    missing = nefia.NotFound("none")
    with daemon_in(tmp_path, queue_claim={"task": None}, session_get=missing) as daemon:
        client.claim("mail")
        with pytest.raises(nefia.NotFound):
            client.session("12345678")
        client.kv.get("a")
    actions = [each.action for each in daemon.requests]
    assert actions == ["kv_connect", "queue_claim", "session_get", "kv_get"]


def test_a_short_failover_costs_a_short_pause(client, tmp_path, monkeypatch):
    slept = []
    monkeypatch.setattr(calls, "RETRY_SECONDS", 0.2)
    monkeypatch.setattr(typed_client.time, "sleep", slept.append)
    with daemon_in(tmp_path, kv_put=in_turn(*[nefia.NoLeader("none")] * 15, WRITTEN)):
        client.kv.put("a", "1")
    assert sum(slept[:4]) < 0.05
    assert slept[-1] == 0.2


def test_a_refusal_keeps_the_connection_and_the_slot(client, tmp_path):
    with daemon_in(tmp_path, kv_put=in_turn(nefia.Conflict("no"), WRITTEN)) as daemon:
        with pytest.raises(nefia.Conflict):
            client.kv.put("a", "1")
        client.kv.put("a", "1")
    assert connections_to(daemon) == 1
    assert len({each.slot for each in puts(daemon)}) == 1


def test_an_id_that_the_caller_has_chosen_gets_no_slot(client, tmp_path):
    with daemon_in(tmp_path) as daemon:
        client.kv.put("a", "1", request_id="mine")
    assert [(each.request_id, each.slot) for each in puts(daemon)] == [("mine", "")]


def test_an_unknown_outcome_retires_the_slot_even_if_a_retry_succeeds(client, tmp_path):
    with daemon_in(tmp_path, kv_put=in_turn(nefia.OutcomeUnknown("?"), WRITTEN)) as daemon:
        client.kv.put("a", "1")
        client.kv.put("a", "2")
    first, retry, following = [(it.request_id, it.slot, it.slot_counter) for it in puts(daemon)]
    assert retry == first
    assert following[1] != first[1]


def test_a_process_that_writes_once_takes_no_slot(client, tmp_path):
    SLOTS.retire_all()
    with daemon_in(tmp_path) as daemon:
        client.kv.put("a", "1")
        client.kv.put("a", "2")
    assert [each.slot_counter for each in puts(daemon)] == [0, 1]


def test_a_process_that_was_set_back_gives_up_its_slot():
    kv = Store().kv
    kv.put("a", "1")
    earlier = deepcopy(SLOTS._idle)
    for _ in range(3):
        kv.put("a", "2")
    SLOTS._idle[:] = earlier
    with pytest.raises(nefia.Conflict, match="comes too late"):
        kv.put("a", "3")
    assert kv.put("a", "3") == kv.get("a")


def test_a_connection_is_closed_once_its_process_has_another_user(client, tmp_path, monkeypatch):
    with daemon_in(tmp_path):
        client.kv.put("a", "1")
        monkeypatch.setattr(os, "geteuid", lambda: 54321)
        with pytest.raises(nefia.NoDaemon):
            nefia.Client(tmp_path / "workers.sock", timeout=0.01).kv.get("a")
        assert not kept_connections._idle


def test_a_frozen_daemon_gives_the_error_that_programs_expect(client):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(client.socket))
        listener.listen()
        with pytest.raises(nefia.OutcomeUnknown) as raised:
            nefia.Client(client.socket, timeout=0.05).kv.put("a", "1")
    assert raised.value.changed is False
    assert raised.value.details["request_id"]


def test_a_late_answer_does_not_reach_the_next_call(client, tmp_path):
    go_on = threading.Event()

    def slowly(request):
        go_on.wait(30)
        return {"key": "a", "version": int(request.params.value)}

    with daemon_in(tmp_path, kv_put=slowly) as daemon:
        client.kv.get("a")
        with pytest.raises(nefia.OutcomeUnknown) as raised:
            nefia.Client(client.socket, timeout=0.05).kv.put("a", "1")
        go_on.set()
        assert client.kv.put("a", "2").version == 2
    unknown, following = puts(daemon)[0], puts(daemon)[-1]
    assert raised.value.details["request_id"] == unknown.request_id
    assert following.slot != unknown.slot


def test_a_daemon_that_has_gone_is_no_unknown_outcome(client, tmp_path):
    with daemon_in(tmp_path):
        client.kv.put("a", "1")
    with pytest.raises(nefia.NoDaemon):
        nefia.Client(client.socket, timeout=0.05).kv.put("a", "2")
    with daemon_in(tmp_path) as restarted:
        client.kv.put("a", "3")
    assert [each.value for each in puts(restarted)] == ["3"]


def test_a_connection_that_is_closed_with_the_request_unread_is_no_unknown_outcome(client):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(client.socket))
        listener.listen()

        def close_too_late():
            with listener.accept()[0] as connection:
                connection.recv(1000)
                connection.sendall(b'{"seq":1,"ok":true,"result":{}}\n')
                connection.recv(1, socket.MSG_PEEK)

        with ThreadPoolExecutor() as pool:
            pool.submit(close_too_late)
            with pytest.raises(nefia.NefiaError) as raised:
                nefia.Client(client.socket, timeout=0.3).kv.put("a", "1")
    assert raised.value.changed is False


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_its_own_connection_and_slot(client, tmp_path):
    with daemon_in(tmp_path) as daemon:
        client.kv.put("a", "parent")
        if (pid := os.fork()) == 0:
            try:
                client.kv.put("a", "its first write has no slot")
                client.kv.put("a", "child")
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        client.kv.put("a", "parent")
    before, _, child, after = puts(daemon)
    assert connections_to(daemon) == 2
    assert before.slot == after.slot != child.slot != ""


def test_a_fork_without_hooks_retires_the_slots():
    pids = [1]
    slots = IdleSlots(pid=lambda: pids[-1])
    slots.give_back(of_parent := slots.borrow())
    pids.append(2)
    assert slots.borrow().name != of_parent.name


def test_a_descriptor_that_the_program_has_reused_is_left_alone(client, tmp_path):
    with daemon_in(tmp_path), (tmp_path / "file").open("wb") as file:
        client.kv.put("a", "1")
        [idle] = kept_connections._idle
        os.dup2(file.fileno(), idle.descriptor)
        client.kv.put("a", "2")
        os.write(idle.descriptor, b"still mine")
        os.close(idle.descriptor)
    assert (tmp_path / "file").read_bytes() == b"still mine"


@pytest.mark.release
def test_many_threads_leave_few_connections_and_never_share_a_slot(client, tmp_path):
    numbers = range(600)
    with daemon_in(tmp_path, kv_put=echo) as daemon, ThreadPoolExecutor(100) as pool:
        written = pool.map(lambda number: client.kv.put("a", str(number)).version, numbers)
        assert [*written] == [*numbers]
        assert len(kept_connections._idle) <= kept_connections.MAX_IDLE
    last = {}
    for each in filter(lambda put: put.slot, puts(daemon)):
        assert each.slot_counter > last.get(each.slot, 0)
        last[each.slot] = each.slot_counter


def test_at_its_limit_the_daemon_closes_only_declared_idle_connections(
    client, tmp_path, monkeypatch
):
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 2)
    with daemon_in(tmp_path) as daemon, ExitStack() as stack:
        plain = [stack.enter_context(AdminClient(client.socket))]
        plain[0].call("kv_get", key="a")
        client.kv.put("a", "1")
        plain.append(stack.enter_context(AdminClient(client.socket)))
        assert [each.call("kv_get", key="a") for each in plain] == [FOUND, FOUND]
        with pytest.raises(nefia.Overloaded, match="limit of 2 clients"):
            client.kv.put("a", "2")
    assert [each.value for each in puts(daemon)] == ["1"]


GREENLETS = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, nefia

def write(number):
    assert nefia.Client(sys.argv[1]).kv.put("a", str(number)).version == number

for _ in range(2):
    gevent.joinall([gevent.spawn(write, number) for number in range(50)], raise_error=True)
    gevent.get_hub().threadpool.apply(write, (50,))
"""


@pytest.mark.release
def test_greenlets_and_their_threads_share_the_connections(client, tmp_path):
    with daemon_in(tmp_path, kv_put=echo) as daemon:
        subprocess.run([sys.executable, "-c", GREENLETS, client.socket], check=True, timeout=60)
    assert connections_to(daemon) < len(puts(daemon)) == 102


@pytest.mark.release
def test_a_wait_for_the_daemon_is_logged_once(client, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(calls, "QUIET_SECONDS", 0.02)
    client.timeout = 0.3
    with caplog.at_level(logging.WARNING, "nefia.client"):
        for _ in range(2):
            with pytest.raises(nefia.NoDaemon):
                client.kv.get("a")
        [said] = caplog.messages
        assert str(client.socket) in said
        assert "nefia dev --" in said

        with daemon_in(tmp_path):
            client.kv.get("a")
        with pytest.raises(nefia.NoDaemon):
            client.push(1)
        assert len(caplog.messages) == 2

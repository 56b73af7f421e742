"""`nefia.Client` and `nefia.Worker` against a daemon that fails in chosen ways."""

import math
import threading

import pytest

import nefia
from nefia.client import calls, courier, reports
from tests.cli.fake_daemon import FakeDaemon, sent
from tests.waiting import until

pytestmark = pytest.mark.slow

TASK = dict.fromkeys(nefia.Task.__annotations__, "") | {"id": "12", "from_the_future": 1}
TASK |= {"token": 7, "priority": 0, "attempt": 1, "max_attempts": 3}
ANSWER = {"task": TASK, "changed": True}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(calls, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(courier, "PAUSE_SECONDS", 0.01)


@pytest.fixture
def client(tmp_path):
    return nefia.Client(tmp_path / "admin.sock")


def in_turn(*answers):
    """Give these answers in turn, and repeat the last one."""
    left = list(answers)
    return lambda request: left.pop(0) if len(left) > 1 else left[0]


def test_a_change_is_retried_under_one_request_id(client, tmp_path):
    answers = in_turn(nefia.OutcomeUnknown("?"), nefia.NoLeader("none"), ANSWER)
    with FakeDaemon(tmp_path, queue_push=answers) as daemon:
        assert client.push(None, queue="mail", delay=1.5).id == "12"
    [(request_id, forward)] = {(each.request_id, each.forward) for each in daemon.requests}
    assert (len(daemon.requests), len(request_id), forward) == (3, 32, True)
    params = daemon.requests[0].params
    assert (params.payload.text, params.queue, params.delay.ms) == (b"null", "mail", 1500)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "last", [nefia.NoLeader("none"), nefia.Overloaded("full"), nefia.DataDamaged("corrupt")]
)
def test_an_unknown_outcome_is_not_hidden_by_a_later_error(client, tmp_path, last):
    client.timeout = 1
    answers = in_turn(nefia.OutcomeUnknown("?"), last)
    with FakeDaemon(tmp_path, queue_push=answers), pytest.raises(nefia.OutcomeUnknown) as raised:
        client.push(1, request_id="mine")
    assert (raised.value.changed, raised.value.details) == ("unknown", {"request_id": "mine"})


def test_a_push_waits_for_room_that_is_coming(client, tmp_path):
    not_yet = nefia.Overloaded("full", is_temporary=True)
    with FakeDaemon(tmp_path, queue_push=in_turn(not_yet, not_yet, ANSWER)):
        assert client.push(1).id == "12"


def test_a_push_that_has_waited_for_room_in_vain_gets_the_cause(client, tmp_path):
    client.timeout = 0.1
    not_yet = nefia.Overloaded("the cause", is_temporary=True)
    with FakeDaemon(tmp_path, queue_push=not_yet), pytest.raises(nefia.Overloaded, match="cause"):
        client.push(1)


@pytest.mark.release
def test_push_many_waits_for_room_beyond_its_timeout(client, tmp_path):
    client.timeout = 0.1
    refusals = [nefia.Overloaded("full", is_temporary=True)] * 20
    pushed = {"tasks": [{"id": "12", "state": "pending"}], "changed": True}
    with FakeDaemon(tmp_path, queue_push=in_turn(*refusals, pushed)):
        assert client.push_many([1]) == ["12"]


def test_a_push_drops_its_slot_for_a_daemon_that_knows_none(client, tmp_path):
    def push(request):
        return nefia.InvalidArgument('unknown parameter "slot"') if request.params.slot else ANSWER

    with FakeDaemon(tmp_path, queue_push=push) as daemon:
        assert [client.push(1).id for _ in range(2)] == ["12", "12"]
    refused, repeated = daemon.requests[-2:]
    assert refused.params.slot
    assert repeated.request_id == refused.request_id


@pytest.mark.parametrize("error", [nefia.Overloaded("full"), nefia.TooLarge("big")])
def test_a_refusal_is_raised_at_once(client, tmp_path, error):
    with FakeDaemon(tmp_path, queue_push=error) as daemon, pytest.raises(type(error)):
        client.push(1)
    assert len(daemon.requests) == 1


SESSION = dict.fromkeys(nefia.Session.__annotations__, "") | {"id": "s1", "labels": {}}


@pytest.mark.parametrize(
    ("action", "options", "params"),
    [
        ("touch", {}, {"id": "s1"}),
        ("update", {"cwd": "/srv"}, {"id": "s1", "cwd": "/srv"}),
        ("update", {"labels": {}}, {"id": "s1", "labels": {}}),
        ("close", {}, {"id": "s1"}),
    ],
)
def test_a_session_is_changed(client, tmp_path, action, options, params):
    change = getattr(client, f"{action}_session")
    with FakeDaemon(tmp_path, **{f"session_{action}": {"session": SESSION}}) as daemon:
        assert change("s1", request_id="mine", **options).id == "s1"
    assert [(sent(each), each.request_id) for each in daemon.requests] == [(params, "mine")]


def test_sessions_are_read_singly_or_page_by_page(client, tmp_path):
    pages = in_turn(
        {"sessions": [SESSION], "cursor": "s1"},
        {"sessions": [SESSION | {"id": "s2"}], "cursor": None},
    )
    with FakeDaemon(tmp_path, session_get={"session": SESSION}, session_list=pages) as daemon:
        assert client.session("s1").id == "s1"
        assert [each.id for each in client.sessions("web-1")] == ["s1", "s2"]
    assert [sent(each) for each in daemon.requests] == [
        {"id": "s1"},
        {"host": "web-1", "limit": 500},
        {"host": "web-1", "limit": 500, "cursor": "s1"},
    ]


def test_the_socket_is_found_as_the_command_line_finds_it(tmp_path, monkeypatch):
    monkeypatch.setenv("NEFIA_STATE_DIR", str(tmp_path))
    with pytest.raises(nefia.NoDaemon, match=f"{tmp_path}/admin.sock"):
        nefia.Client(timeout=0.05).task("1")


@pytest.mark.parametrize(
    "given",
    [{"payload": {1}}, {"payload": math.nan}, {"delay": -1}, {"delay": "5s"}, {"delay": math.inf}],
)
def test_bad_arguments(client, tmp_path, given):
    with FakeDaemon(tmp_path) as daemon, pytest.raises(nefia.InvalidArgument):
        client.push(**{"payload": 1} | given)
    assert daemon.requests == []


@pytest.mark.parametrize("method", ["wait", "extend", "ack", "fail"])
@pytest.mark.parametrize(("task", "why"), [(None, "has found no task"), (12, "not int")])
def test_what_is_no_task_is_refused(client, method, task, why):
    with pytest.raises(nefia.InvalidArgument, match=why):
        getattr(client, method)(task)


def test_tasks_come_from_all_pages(client, tmp_path):
    pages = in_turn({"tasks": [TASK], "cursor": "12"}, {"tasks": [TASK], "cursor": None})
    with FakeDaemon(tmp_path, queue_list=pages) as daemon:
        assert len(list(client.tasks("mail", state="dead"))) == 2
    assert [each.params.cursor for each in daemon.requests] == ["", "12"]


def work_once(client, tmp_path, do, **answers):
    """Return the requests of a worker that is stopped during its first task."""

    def stop_and_do(task, lease):
        one.stop()
        return do(lease, daemon.requests)

    one = nefia.Worker(client, "mail", stop_and_do, lease=1)
    usual = dict.fromkeys(("queue_claim", "queue_extend", "queue_ack", "queue_fail"), ANSWER)
    with FakeDaemon(tmp_path, **usual | answers) as daemon:
        one.run()
    return daemon.requests


@pytest.mark.release
def test_a_worker_keeps_its_lease_during_long_work(client, tmp_path):
    def do(lease, requests):
        until(lambda: len(requests) > 5 and lease.held, "the lease outlasts its first second")
        return "done"

    requests = work_once(client, tmp_path, do)
    assert [each.params.result.text for each in requests if each.action == "queue_ack"] == [
        b'"done"'
    ]
    with_id = [each.action for each in requests if each.request_id]
    assert with_id == ["queue_claim", "queue_ack"], "a full state has room for no more"


@pytest.mark.release
@pytest.mark.parametrize("error", [nefia.LeaseLost("over"), nefia.NoQuorum("alone")])
def test_work_learns_that_its_lease_was_not_extended(client, tmp_path, error):
    def do(lease, requests):
        until(lambda: not lease.held, "the lease is lost")
        lease.check()

    client.timeout = 0.5
    gone = nefia.Conflict("another's")
    requests = work_once(client, tmp_path, do, queue_extend=error, queue_fail=gone)
    [failure] = [each for each in requests if each.action == "queue_fail"]
    assert failure.params.error.startswith("LeaseLost(")


def test_a_worker_for_a_host_claims_no_task_for_any_host_unless_it_is_asked_to(client, tmp_path):
    one = nefia.Worker(client, "mail", lambda *_: one.stop(), host="web-1")
    with FakeDaemon(tmp_path, queue_claim=ANSWER, queue_extend=ANSWER, queue_ack=ANSWER) as daemon:
        one.run()
    [claim] = [each.params for each in daemon.requests if each.action == "queue_claim"]
    assert (claim.host, claim.or_no_host) == ("web-1", False)


def test_a_worker_repeats_its_answer_under_one_request_id(client, tmp_path):
    answers = in_turn(nefia.Overloaded("full"), nefia.OutcomeUnknown("?"), ANSWER)
    requests = work_once(client, tmp_path, lambda *_: {1}, queue_ack=answers)
    acks = [
        (each.request_id, each.params.result.text)
        for each in requests
        if each.action == "queue_ack"
    ]
    assert acks == [(acks[0][0], b'"{1}"')] * 3


@pytest.mark.release
def test_a_worker_drops_a_result_for_which_there_is_no_room(client, tmp_path):
    def ack(request):
        return nefia.Overloaded("full") if len(request.params.result.text) > 200 else ANSWER

    requests = work_once(client, tmp_path, lambda *_: "r" * 20_000, queue_ack=ack)
    results = [each.params.result.text for each in requests if each.action == "queue_ack"]
    assert len(results) > 2, "it has waited for room first"
    assert results[-1] == f'"{reports.DROPPED}"'.encode()


def test_a_worker_raises_permanent_errors(client, tmp_path):
    with FakeDaemon(tmp_path), pytest.raises(nefia.InvalidArgument, match="must not begin"):
        nefia.Worker(client, "_own", print).run()


def test_a_worker_without_a_daemon_waits_until_it_is_stopped(client, caplog, monkeypatch):
    monkeypatch.setattr(courier, "WAIT_SECONDS", 0)
    client.timeout = 0.01
    waiting = nefia.Worker(client, "mail", print)
    thread = threading.Thread(target=waiting.run, daemon=True)
    thread.start()
    until(lambda: caplog.text.count("no_daemon") > 1, "it has tried twice")
    waiting.stop()
    thread.join(30)
    assert not thread.is_alive()


PENDING = {"task": TASK | {"state": "pending", "finished_at": None}}
DEAD = {"task": TASK | {"state": "dead", "finished_at": "2030-01-01T00:00:00Z"}}


class TestWait:
    def test_returns_the_finished_task_through_an_outage(self, client, tmp_path):
        answers = in_turn(PENDING, nefia.NoLeader("none"), DEAD)
        with FakeDaemon(tmp_path, queue_push=ANSWER, queue_get=answers) as daemon:
            assert client.wait(client.push(1)).state == "dead"
        assert [(each.params.id, each.forward) for each in daemon.requests[1:]] == [
            ("12", True)
        ] * 3

    @pytest.mark.parametrize(
        ("answer", "why"), [(PENDING, "it is pending"), (nefia.NoLeader("none"), "cannot be read")]
    )
    def test_says_why_its_timeout_has_passed(self, client, tmp_path, answer, why):
        with FakeDaemon(tmp_path, queue_get=answer), pytest.raises(nefia.OutcomeUnknown, match=why):
            client.wait("12", timeout=0)

    def test_returns_a_success_that_is_gone(self, client, tmp_path):
        gone = nefia.NotFound("gone", is_gone=True, has_succeeded=True)
        with FakeDaemon(tmp_path, queue_push=PENDING, queue_get=gone):
            pushed = client.push(1)
            found = [client.wait(pushed), client.wait(pushed.id)]
        assert [(each.id, each.state, each.result) for each in found] == [("12", "done", None)] * 2
        assert all(each.finished_at for each in found)
        assert found[0].payload == pushed.payload

    def test_does_not_wait_for_a_task_that_is_gone(self, client, tmp_path):
        with FakeDaemon(tmp_path, queue_get=nefia.NotFound("gone")), pytest.raises(nefia.NotFound):
            client.wait("12")

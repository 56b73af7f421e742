"""`nefia.Client.push_many`, against the real parser and the real state machine."""

import pytest

import nefia
from nefia.api.queue import PushedMany, TaskParams
from nefia.api.values import Json
from nefia.client import calls, kept_connections, pushing
from nefia.client.blocking import finished
from nefia.state import limits
from tests.client.real_queue import queue_in


@pytest.fixture(autouse=True)
def _short_pauses_and_no_leftovers(monkeypatch):
    monkeypatch.setattr(calls, "RETRY_SECONDS", 0.01)
    yield
    kept_connections.close_idle()


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(pushing, "BATCH_TASKS", 2)


def payloads_in(machine):
    return [task.payload for task in machine.list_tasks()[0]]


def test_the_tasks_get_their_options_and_their_order(tmp_path, small_batches):
    with queue_in(tmp_path) as (client, machine):
        numbers = (number for number in range(5))
        ids = client.push_many(numbers, queue="q", host="h", priority=3, delay=2, max_attempts=1)
        assert client.push_many([]) == []
    assert ids == ["1", "2", "3", "4", "5"]
    assert payloads_in(machine) == [b"0", b"1", b"2", b"3", b"4"]
    task = machine.get_task("5")
    assert (task.queue, task.host, task.priority, task.max_attempts) == ("q", "h", 3, 1)
    assert task.run_at_ms == task.created_ms + 2000


def test_a_key_in_use_gives_the_id_of_its_task(tmp_path, small_batches):
    with queue_in(tmp_path) as (client, machine):
        client.push("first", key="a")
        ids = client.push_many([1, "first", 3, 1], keys=["b", "a", None, "b"])
    assert ids == ["2", "1", "3", "2"]
    assert payloads_in(machine) == [b'"first"', b"1", b"3"]


def test_keys_whose_tasks_are_too_large_for_one_batch(tmp_path, monkeypatch):
    monkeypatch.setattr("nefia.state.queue.pushes.MAX_NAMED_BYTES", 25_000)
    with queue_in(tmp_path) as (client, machine):
        for key in "abcde":
            client.push("x" * 10_000, key=key)
        for _ in range(2):
            payloads = [0, *["x" * 10_000] * 5, 6]
            ids = client.push_many(payloads, keys=[None, *"abcde", None], request_id="r")
            assert ids == ["6", "1", "2", "3", "4", "5", "7"]
    assert len(payloads_in(machine)) == 7


def test_a_batch_whose_answer_was_lost_is_pushed_once(tmp_path, small_batches):
    with queue_in(tmp_path, lost={2}) as (client, machine):
        assert client.push_many(range(5)) == ["1", "2", "3", "4", "5"]
    assert len(payloads_in(machine)) == 5


@pytest.mark.parametrize(
    ("faults", "kind", "changed"),
    [
        ({"refused": {2}}, nefia.Overloaded, True),
        ({"lost": {2}, "refused": {3}}, nefia.OutcomeUnknown, "unknown"),
    ],
)
def test_a_call_that_failed_halfway_goes_on(tmp_path, small_batches, faults, kind, changed):
    with queue_in(tmp_path, **faults) as (client, machine):
        with pytest.raises(kind, match="after 2 tasks were pushed") as raised:
            client.push_many(range(5))
        assert raised.value.changed == changed
        assert raised.value.details["pushed"] == ["1", "2"]
        ids = client.push_many(range(5), request_id=raised.value.details["request_id"])
    assert ids == ["1", "2", "3", "4", "5"]
    assert len(payloads_in(machine)) == 5


@pytest.mark.parametrize(
    ("payloads", "options", "said"),
    [
        ({"to": "ana"}, {}, "payloads must be a list"),
        ("text", {}, "payloads must be a list"),
        (7, {}, "payloads must be a list"),
        ([1, 2, 3], {"keys": "abc"}, "keys must be a list"),
        ([1, 2, 3], {"keys": ["a"]}, "3 payloads, but 1 keys"),
        ([1, 2, 3], {"keys": ["a", "b", 3]}, r"keys\[2\] must be text"),
        ([1, 2, {3}], {}, r"payloads\[2\]: the value is not JSON"),
        ([1, 2, 3], {"request_id": "r" * 116}, "at most 115 characters"),
        ([1, 2, 3], {"queue": "_own"}, "must not begin with"),
    ],
)
def test_a_mistake_pushes_nothing(tmp_path, small_batches, payloads, options, said):
    with (
        queue_in(tmp_path) as (client, machine),
        pytest.raises(nefia.InvalidArgument, match=said) as raised,
    ):
        client.push_many(payloads, **options)
    assert raised.value.changed is False
    assert payloads_in(machine) == []


WIDE = "\N{GRINNING FACE}"


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("payloads", "options"),
    [
        ([0] * (limits.MAX_PUSH_TASKS + 1), {}),
        (["x" * (limits.MAX_PAYLOAD_BYTES - 2)] * 5, {}),
        ([[[[[[[[[[[]]]]]]]]]] * 6] * 1000, {}),
        (
            ["x" * 80] * 1000,
            {"keys": [f"{WIDE * 63}{n}" for n in range(1000)], "host": WIDE * 63},
        ),
    ],
    ids=["many", "large", "nested", "long names"],
)
def test_every_batch_keeps_the_limits_of_a_request(tmp_path, payloads, options):
    with queue_in(tmp_path) as (client, _):
        assert len(set(client.push_many(payloads, **options))) == len(payloads)


def test_a_batch_ends_at_its_size():
    """A refused batch is halved, so only the batches show whether they were too large."""
    sent = []

    async def send(batch, _):
        sent.append(len(batch.tasks))
        return PushedMany([], changed=True)

    # Four payloads would fit, but not with their keys.
    quarter = "x" * (pushing.BATCH_CHARACTERS // 4 - 20)
    tasks = pushing.tasks_of([quarter] * 7, ["k" * 20] * 7, TaskParams(Json.of(None)))
    finished(pushing.push_all(send, tasks, "r"))
    assert sent == [3, 3, 1]


def test_request_ids_do_not_grow_with_the_number_of_calls(tmp_path, small_batches):
    with queue_in(tmp_path) as (client, machine):
        sizes = []
        for _ in range(2):
            for number in range(10):
                client.push(number)
                client.push_many(range(5))
            sizes.append(machine.budget.usage().request_ids_bytes)
    assert sizes[0] == sizes[1]


def test_a_call_in_slots_goes_on_although_other_calls_came_between(tmp_path, small_batches):
    with queue_in(tmp_path, refused={6}) as (client, _):
        client.push_many(range(5))
        with pytest.raises(nefia.Overloaded) as raised:
            client.push_many(range(5))
        for _ in range(3):
            client.push_many(range(6), queue="other")
        ids = client.push_many(range(5), request_id=raised.value.details["request_id"])
    assert ids == ["6", "7", "8", "9", "28"]


def test_unusual_values_come_back_as_they_were(tmp_path):
    payload = ["\ud800", "\N{GRINNING FACE}", 10**30, -(2**64), 1e-7, 0.1, {"": None}]
    with queue_in(tmp_path) as (client, _):
        client.push_many([payload], keys=["a"])
        assert client.push(payload, key="a").payload == payload


def test_a_used_key_with_another_payload_raises(tmp_path):
    with queue_in(tmp_path) as (client, machine):
        first = client.push({"invoice": 7}, key="k")
        assert client.push({"invoice": 7}, key="k").id == first.id
        with pytest.raises(nefia.Conflict, match='Task 1 has the key "k" and another payload'):
            client.push({"invoice": 8}, key="k")
    assert len(payloads_in(machine)) == 1


def test_after_a_conflict_of_keys_the_error_says_where_to_go_on(tmp_path, small_batches):
    with queue_in(tmp_path) as (client, machine):
        with pytest.raises(nefia.Conflict) as raised:
            client.push_many([0, 1, 2, 3], keys=["a", "b", None, "a"])
        assert raised.value.details["pushed"] == ["1", "2"]
        assert "repeat" not in raised.value.hint
        client.push_many([2, 3], keys=[None, "c"])
    assert payloads_in(machine) == [b"0", b"1", b"2", b"3"]

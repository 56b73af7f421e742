"""`push_many` takes each payload as it comes, and checks all before it pushes the first."""

from itertools import count

import pytest

import nefia
from nefia.client import kept_connections, pushing
from nefia.state.limits import MAX_KEY_BYTES, MAX_PAYLOAD_BYTES
from tests.client.real_queue import queue_in


@pytest.fixture
def queue(tmp_path, monkeypatch):
    monkeypatch.setattr(pushing, "BATCH_TASKS", 2)
    with queue_in(tmp_path) as client_and_state:
        yield client_and_state
    kept_connections.close_idle()


def payloads_in(machine):
    return [task.payload for task in machine.list_tasks()[0]]


def nested(levels):
    value = []
    for _ in range(levels - 1):
        value = [value]
    return value


def test_a_generator_may_reuse_its_object(queue):
    def rows():
        row = {}
        for number in range(3):
            row["n"] = number
            yield row

    client, machine = queue
    client.push_many(rows())
    assert payloads_in(machine) == [b'{"n":0}', b'{"n":1}', b'{"n":2}']


@pytest.mark.parametrize(
    ("payload", "key", "kind", "said"),
    [
        ("x" * (MAX_PAYLOAD_BYTES - 1), None, nefia.TooLarge, r"payloads\[2\] has 262145 bytes"),
        (nested(198), None, nefia.InvalidArgument, r"payloads\[2\] has more than 197 levels"),
        (3, "é" * MAX_KEY_BYTES, nefia.TooLarge, r"keys\[2\] has 512 bytes"),
        (3, "a\n", nefia.InvalidArgument, r"keys\[2\] must hold printable"),
        (3, "\ud800", nefia.InvalidArgument, r"keys\[2\] must hold printable"),
    ],
    ids=["large", "deep", "long key", "newline", "surrogate"],
)
def test_a_task_beyond_a_limit_is_named_and_nothing_is_pushed(queue, payload, key, kind, said):
    client, machine = queue
    with pytest.raises(kind, match=said):
        client.push_many([1, 2, payload], keys=[None, None, key])
    assert payloads_in(machine) == []


def test_tasks_at_the_limits_are_pushed(queue):
    client, machine = queue
    payloads = ["é" * (MAX_PAYLOAD_BYTES // 2 - 1), nested(197), [[]] * 300]
    client.push_many(payloads, keys=["k" * MAX_KEY_BYTES, "é", ""])
    assert len(payloads_in(machine)) == 3


@pytest.mark.parametrize(("limit", "value"), [("MAX_TASKS", 50), ("MAX_BYTES", 1000)])
def test_an_endless_generator_is_refused(queue, monkeypatch, limit, value):
    client, machine = queue
    monkeypatch.setattr(pushing, limit, value)
    with pytest.raises(nefia.TooLarge, match="at most"):
        client.push_many(count())
    assert payloads_in(machine) == []


def test_endless_keys_are_refused(queue, monkeypatch):
    client, _ = queue
    monkeypatch.setattr(pushing, "MAX_TASKS", 50)
    with pytest.raises(nefia.InvalidArgument, match="2 payloads"):
        client.push_many([1, 2], keys=map(str, count()))

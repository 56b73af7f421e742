"""`node.kv` against a node that answers as it is told. test_embedding.py has a real one."""

import inspect
from decimal import Decimal

import pytest

import nefia
from nefia.client.kv_client import KvClient
from nefia.daemon.embedded_kv import EmbeddedKv, serve_fenced
from nefia.services.interface import Tenure


class Node:
    """Gives these answers in turn, and repeats the last one."""

    def __init__(self, *answers):
        self.answers = list(answers)
        self.requests = []
        self.kv = EmbeddedKv(self.ask, is_over=lambda: False)

    async def ask(self, action, **params):
        self.requests.append(params)
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.mark.parametrize("name", [each for each in vars(KvClient) if not each.startswith("_")])
def test_it_has_the_methods_of_the_blocking_client(name):
    _, *embedded = inspect.signature(getattr(EmbeddedKv, name)).parameters.values()
    _, *blocking = inspect.signature(getattr(KvClient, name)).parameters.values()
    assert embedded == blocking


@pytest.mark.parametrize("value", [0, b"0", Decimal(0)])
async def test_a_value_and_a_default_must_be_text(value):
    node = Node(nefia.NotFound("no key"))
    with pytest.raises(nefia.InvalidArgument, match="value must be text"):
        await node.kv.put("k", value)
    with pytest.raises(nefia.InvalidArgument, match="default must be text"):
        await node.kv.get("k", default=value)


async def test_a_write_is_retried_under_one_request_id(autojump_clock):
    node = Node(nefia.OutcomeUnknown("?"), nefia.NoLeader("none"), {"key": "k", "version": 8})
    assert await node.kv.put("k", "v") == nefia.KeyValue("k", "v", 8)
    assert node.requests == [node.requests[0]] * 3
    assert node.requests[0]["request_id"]


@pytest.mark.parametrize("last", [nefia.NoLeader("none"), nefia.DataDamaged("corrupt")])
async def test_an_unknown_outcome_is_not_hidden_by_a_later_error(autojump_clock, last):
    node = Node(nefia.OutcomeUnknown("?"), last)
    with pytest.raises(nefia.OutcomeUnknown) as raised:
        await node.kv.put("k", "v", request_id="mine")
    assert raised.value.details == {"request_id": "mine"}


async def test_a_refusal_by_the_state_settles_an_earlier_attempt(autojump_clock):
    node = Node(nefia.OutcomeUnknown("?"), nefia.LeaseLost("over"))
    with pytest.raises(nefia.LeaseLost):
        await node.kv.put("k", "v")


def entry(key, value="v", version=8):
    return {"key": key, "value": value, "version": version}


@pytest.mark.parametrize(("local", "consistency"), [(False, "linearizable"), (True, "local")])
async def test_a_read(local, consistency):
    node = Node(entry("k"))
    assert await node.kv.get("k", local=local) == nefia.KeyValue("k", "v", 8)
    assert node.requests == [{"forward": True, "key": "k", "consistency": consistency}]


async def test_a_missing_key_is_an_error_unless_the_caller_expects_it():
    node = Node(nefia.NotFound("no key"))
    assert await node.kv.get("k", default="") == nefia.KeyValue("k", "", 0)
    await node.kv.delete("k", missing_ok=True)
    with pytest.raises(nefia.NotFound):
        await node.kv.get("k")
    with pytest.raises(nefia.NotFound):
        await node.kv.delete("k")


async def test_a_list_goes_through_all_pages():
    first = {"entries": [entry("a/1"), entry("a/2")], "cursor": "a/2"}
    node = Node(first, {"entries": [entry("a/3")], "cursor": None})
    assert [each.key async for each in node.kv.list("a/", local=True)] == ["a/1", "a/2", "a/3"]
    asked = [
        (each["prefix"], each.get("cursor", ""), each["consistency"]) for each in node.requests
    ]
    assert asked == [("a/", "", "local"), ("a/", "a/2", "local")]


@pytest.mark.parametrize(
    ("options", "term"), [({}, 4), ({"term": 3}, 3), ({"fenced": False}, None)]
)
async def test_only_the_writes_of_serve_carry_its_term(monkeypatch, options, term):
    monkeypatch.setenv("NEFIA_TERM", "99")
    node = Node({"key": "k", "version": 8})

    async def serve(tenure):
        await node.kv.put("k", "v", if_version=7, request_id="put", **options)
        await node.kv.delete("k", if_version=8, request_id="delete", **options)

    await serve_fenced(serve, Tenure("node-1", "cluster", 4, "a test"))
    await node.kv.put("k", "v")

    put, delete, afterwards = node.requests
    assert (put["key"], put["value"], put["if_version"], put["request_id"]) == ("k", "v", 7, "put")
    assert (delete["key"], delete["if_version"], delete["request_id"]) == ("k", 8, "delete")
    assert [each.get("term") for each in (put, delete, afterwards)] == [term, term, None]


async def test_a_read_that_keeps_failing_ends_with_its_last_error(autojump_clock):
    node = Node(nefia.OutcomeUnknown("?"), nefia.NoLeader("none"))
    with pytest.raises(nefia.NoLeader):
        await node.kv.get("k")

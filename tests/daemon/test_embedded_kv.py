"""`node.kv` against a node that answers as it is told. test_embedding.py has a real one."""

import inspect
from decimal import Decimal

import pytest

import nefia
from nefia.admin.kv_client import KvClient
from nefia.daemon.embedded_kv import EmbeddedKv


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
    embedded = inspect.signature(getattr(EmbeddedKv, name))
    assert embedded.parameters == inspect.signature(getattr(KvClient, name)).parameters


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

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

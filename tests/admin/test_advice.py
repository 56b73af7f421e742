"""The rules for the words of every condition. A new condition joins these tests by itself."""

import pytest
from msgspec.structs import replace

from nefia.api.remarks.node import StateNearlyFull
from tests.admin.advice import unconditional_steps
from tests.node.conditions import DECLARED, example

FULL_STATES = [
    StateNearlyFull(0.9, limit, parts, queue, state)
    for limit in (None, 2**20)
    for parts in ("sessions", "request ids", "kv", "tunnel peers", "tasks")
    for queue, state in (("", ""), ("q", "pending"), ("q", "leased"), ("q", "done"))
]


def variants(kind):
    """Return an example, and one more for each flag that is off and each text that is empty."""
    first = example(kind)
    values = {name: getattr(first, name) for name in kind.__struct_fields__}
    changed = [{name: type(it)()} for name, it in values.items() if type(it) in (bool, str)]
    return [first, *(replace(first, **each) for each in changed)]


EXAMPLES = [*(each for kind in DECLARED.values() for each in variants(kind)), *FULL_STATES]


def test_a_destructive_step_says_first_when_it_applies():
    found = {
        (each.code(), step)
        for each in EXAMPLES
        for text in (str(each), each.remedy)
        for step in unconditional_steps(text)
    }
    assert sorted(found) == []


@pytest.mark.parametrize(
    "text",
    [
        "no node can be invited: put cluster-ca-key.pem from a backup on a member",
        "If it is up, check it. Run nefia cert rotate-ca.",
        "Remove the member if it is gone for good.",
    ],
)
def test_an_unconditional_step_is_noticed(text):
    assert unconditional_steps(text)

"""The rules for the words of every condition. A new condition joins these tests by itself."""

import re

import pytest
from msgspec.structs import replace

from nefia.alerts.phrases import MAX_HEADLINE_CHARACTERS
from nefia.api.public import HIDDEN, in_words, public, public_title
from nefia.api.remarks import Remark
from nefia.api.remarks.node import PendingWarning, StateNearlyFull
from tests.diagnosis.advice import unconditional_steps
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


def codes_of(examples):
    return sorted({each.code() for each in examples})


def test_the_fact_is_apart_from_the_advice():
    assert codes_of(it for it in EXAMPLES if type(it).__str__ is not Remark.__str__) == []
    assert codes_of(each for each in EXAMPLES if "`" in str(each)) == []


def test_whatever_alerts_or_is_a_problem_has_one_short_action():
    pressing = [each for each in EXAMPLES if each.alerts or each.level != "notice"]
    assert codes_of(it for it in pressing if not 0 < len(it.first_step().split()) <= 30) == []


def test_no_action_sends_the_reader_of_status_back_to_it():
    circle = re.compile(r"nefia (cluster )?status(?! on)")
    assert codes_of(each for each in EXAMPLES if circle.search(each.first_step())) == []


def test_no_sentence_has_the_code_of_a_condition():
    code = re.compile(rf"\b({'|'.join(each for each in DECLARED if '_' in each)})\b")
    assert codes_of(each for each in EXAMPLES if code.search(f"{each} {each.remedy}")) == []


def test_a_reader_without_a_shell_gets_a_title_and_no_holes():
    def is_poor(remark):
        title = public_title(remark.coded())
        is_only_code = title == in_words(remark.code()) and not isinstance(remark, PendingWarning)
        has_hole = HIDDEN in title + public(remark.coded()).message
        return is_only_code or has_hole or len(title) > MAX_HEADLINE_CHARACTERS

    assert codes_of(filter(is_poor, EXAMPLES)) == []


def test_causes_and_consequences_are_declared():
    for code, kind in DECLARED.items():
        assert {*kind.follows_from, *kind.explains} <= DECLARED.keys() - {code}, code

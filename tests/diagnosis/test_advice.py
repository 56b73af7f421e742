"""The rules for the words of every condition. A new condition joins these tests by itself."""

import re

import pytest
from msgspec.structs import replace

from nefia.admin.redaction import redacted
from nefia.alerts.phrases import MAX_HEADLINE_CHARACTERS
from nefia.api.conditions import Condition, Conditions
from nefia.api.fields import public_fields
from nefia.api.public import HIDDEN, in_words, public, public_remedy, public_title
from nefia.api.remarks import Remark
from nefia.api.remarks.gateways import GatewayBlocked
from nefia.api.remarks.node import PendingWarning, StateNearlyFull
from nefia.node.conditions.own_events import beginning_of
from tests.diagnosis.advice import unconditional_steps
from tests.node.conditions import ALERTING, DECLARED, example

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
        for text in (str(each), each.plain_remedy(), each.general_remedy())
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


def test_the_fact_is_apart_from_the_step():
    assert codes_of(it for it in EXAMPLES if type(it).__str__ is not Remark.__str__) == []
    assert codes_of(each for each in EXAMPLES if "`" in str(each)) == []


def test_a_step_is_a_clause_that_begins_with_a_word():
    def is_poor(step):
        return step.endswith(".") or not re.match(r"[a-z{]|$", step)

    assert codes_of(it for it in EXAMPLES if is_poor(it.step) or is_poor(it.chosen_step())) == []


def test_the_runbook_says_what_to_do_about_whatever_alerts():
    assert [code for code, kind in ALERTING.items() if not kind.general_remedy()] == []


def test_no_step_begins_by_sending_the_reader_of_why_to_why():
    assert [code for code, kind in ALERTING.items() if kind.step.startswith("run `nefia why")] == []


def test_data_is_never_taken_for_a_template():
    text = "{0}`"
    for kind in DECLARED.values():
        remark = example(kind, text)
        assert remark.plain_remedy().count("`") == remark.plain_remedy().count(text), kind.code()


@pytest.mark.release
def test_a_public_remedy_has_no_hidden_text():
    for kind in DECLARED.values():
        remark = example(kind)
        hidden = [it for it in kind.__struct_fields__ if it not in public_fields(kind)]
        secrets = {it: getattr(example(kind, "secret"), it) for it in hidden}
        coded = replace(remark, **secrets).coded()
        [shown] = redacted(Conditions(conditions=[Condition.of(coded, "n1", "")])).conditions
        for text in (shown.remedy, public_remedy(coded)):
            assert "secret" not in text.replace("client's secret", ""), kind.code()
            assert HIDDEN not in text, kind.code()


def test_a_hidden_value_gives_way_to_its_name_and_a_pointer():
    blocked = GatewayBlocked("vpn", "nftables", "nft insert rule", "")
    assert blocked.plain_remedy().endswith(": nft insert rule")
    assert "COMMAND" in public_remedy(blocked.coded())
    assert "nefia why" in public_remedy(blocked.coded())


def test_a_declared_event_gets_all_its_fields_from_its_condition():
    for kind in (each for each in DECLARED.values() if each.event):
        assert beginning_of(example(kind).coded(), "n1").code() == kind.event


def test_whatever_alerts_or_is_a_problem_has_one_short_action():
    pressing = [each for each in EXAMPLES if each.alerts or each.level != "notice"]
    assert codes_of(it for it in pressing if not 0 < len(it.first_step().split()) <= 30) == []


def test_no_action_sends_the_reader_of_status_back_to_it():
    circle = re.compile(r"nefia (cluster )?status(?! on)")
    assert codes_of(each for each in EXAMPLES if circle.search(each.first_step())) == []


def test_no_sentence_has_the_code_of_a_condition():
    code = re.compile(rf"\b({'|'.join(each for each in DECLARED if '_' in each)})\b")
    assert codes_of(each for each in EXAMPLES if code.search(f"{each} {each.remedy()}")) == []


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

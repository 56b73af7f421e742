"""A slip in nefia.yaml is reported once, in its own line, with its cause."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from nefia.base.errors import InvalidConfiguration
from tests.config.workspace import loaded

CLEAN = """\
cluster:
  enabled: false
  node_id: node-1
services:
  - name: one
    kind: command
    run: [
    "sh", "-c", # Neither this comment nor the block below has a mistake.
    "sleep 60"
    ]
    env:
      A: >-
        key:value
        it's = [ "odd
      B:
        alone
  - name: two
    kind: command
    run: ["sleep", "60"]
    env:
      TOKEN: hunter2
priority: 3
"""


SLIPS = [
    ("enabled: false", "enabled:false", "space is missing after the colon"),
    ("node_id: node-1", "node_id:node-1", "space is missing after the colon"),
    ("name: two", "name:two", "space is missing after the colon"),
    ("enabled: false", "enabled = false", "instead of `key = value`"),
    ("cluster:", "[cluster]", "instead of `[section]`"),
    ("services:", "services", "has no colon"),
    ("node_id: ", "node_id\uff1a", "full-width colon"),
    ("  node_id", "   node_id", "indented below line 2"),
    ("  node_id", " node_id", "indented by 1, and line 2 begins at 2"),
    ("  - name: two", " - name: two", "indented by 1, and line 5 begins at 2"),
    ("    kind", "  kind", "keys and items of a list are mixed"),
    ("- name: two", "-name: two", "a hyphen and a space"),
    ("- name: one", "\u2013 name: one", "a hyphen and a space"),
    ("node-1", '"node-1', "quote is not closed"),
    ("node-1", '"node-1\u201d', "typographic quote"),
    ('"60"]', '"60]', "quote is not closed"),
    ('"60"]', '"60"', "a [ lacks its ]"),
    ('"sleep", "60"', '"sleep" "60"', "comma is missing"),
    ("hunter2", "hunter2: x", "has a colon"),
    ("hunter2", "*hunter2", "begins with *"),
    ("hunter2", "@hunter2", "begins with @"),
    ("hunter2", "[::]:hunter2", "follows the closing bracket"),
    ("hunter2", "'hunter2's'", "follows the closing quote"),
    ("hunter2", '"C:\\Users\\hunter2"', "backslash"),
    ("hunter2", "hunter2\t# old", "has a tab"),
    ("priority", "// the rest\npriority", "only # begins a comment"),
    ("priority", "----------\npriority", "ruler"),
    ("priority", "<<<<<<< HEAD\npriority", "merge conflict"),
    ("priority", "---\npriority", "second document"),
    ("cluster:", "```yaml\ncluster:", "Markdown"),
    ("cluster:", "cluster:\u200b", "U+200B"),
    ("cluster:", "cluster\u200b:", "U+200B"),
    ("node_id: ", "node_id:\u2003", "U+2003"),
    ("  enabled", "\u200b  enabled", "U+200B"),
    ("priority", "\u200b\npriority", "U+200B"),
    ("- name: two", "-\u200b name: two", "U+200B"),
    ("kind:", "kind\u200b:", "kind: has the invisible character U+200B"),
    ("kind:", "k\u0456nd:", "kind: has the character U+0456 (cyrillic"),
    ("kind: command", "kind: command\u200b", "U+200B"),
    ("node_id", "node_id\ufe0f", "node_id: has the character U+FE0F"),
]


@pytest.mark.parametrize(("right", "wrong", "cause"), SLIPS)
def test_a_slip_is_named_in_its_line(tmp_path, right, wrong, cause):
    with pytest.raises(InvalidConfiguration) as raised:
        loaded(tmp_path, CLEAN.replace(right, wrong, 1).replace("\n", "\r\n"))
    [place] = raised.value.details["places"]
    assert place["line"] == CLEAN.count("\n", 0, CLEAN.index(right)) + 1
    assert cause in raised.value.message
    assert "hunter2" not in raised.value.message


def explained(tmp_path, text):
    with pytest.raises(InvalidConfiguration) as raised:
        loaded(tmp_path, text)
    return raised.value.message


LISTED = """\
services:
  - name: one
    run: [
      "sh", "-c",
      "sleep 60"
    ]
"""
IN_LISTS = [
    ('"-c",', '"-c"', "comma is missing"),
    ('60"', "60", "quote is not closed"),
    ("    ]\n", "", "a [ lacks its ]"),
    ("]\n", "] x\n", "text follows the closing bracket"),
    ("one", "@one", "begins with @"),
]


@pytest.mark.parametrize("comment", ["first", "a [ or {", "]", "note: a,", "it's\tthis"])
def test_a_comment_in_a_list_does_not_change_the_cause(tmp_path, comment):
    for right, wrong, cause in IN_LISTS:
        text = LISTED.replace(right, wrong)
        plain = explained(tmp_path, text)
        assert cause in plain
        assert explained(tmp_path, text.replace("\n", f" # {comment}\n")) == plain


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("cluster:\n  node_id:node-1\n", "no space after the colon"),
        ("cluster:\n  node_id:\u200b node-1\n", r"U\+200B"),
        ("services:\n  - name:one\n", "no space after the colon"),
    ],
)
def test_a_slip_in_the_only_key_is_named(tmp_path, text, cause):
    with pytest.raises(InvalidConfiguration, match=cause):
        loaded(tmp_path, text)


def test_a_folded_value_has_no_invisible_character(tmp_path):
    assert dict(loaded(tmp_path, CLEAN).services[0].env)["A"] == "key:value it's = [ \"odd"


@pytest.mark.release
def test_any_slip_gets_a_message(tmp_path):
    random = Random(0)
    for _ in range(200):
        text = [*CLEAN]
        for _ in range(3):
            text[random.randrange(len(text))] = random.choice(["", *" \n\t:-?#&*!|>'\"[]{},%\x85"])
        with suppress(InvalidConfiguration):
            loaded(tmp_path, "".join(text))

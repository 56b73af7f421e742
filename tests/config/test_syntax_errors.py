"""A slip in nefia.yaml is reported once, at or after its line, and without a value."""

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
    ("enabled: false", "enabled:false"),
    ("node_id: node-1", "node_id:node-1"),
    ("name: two", "name:two"),
    ("enabled: false", "enabled = false"),
    ("cluster:", "[cluster]"),
    ("services:", "services"),
    ("node_id: ", "node_id\uff1a"),
    ("  node_id", "   node_id"),
    ("  node_id", " node_id"),
    ("  - name: two", " - name: two"),
    ("    kind", "  kind"),
    ("- name: two", "-name: two"),
    ("- name: one", "\u2013 name: one"),
    ("node-1", '"node-1'),
    ("node-1", '"node-1\u201d'),
    ('"60"]', '"60]'),
    ('"60"]', '"60"'),
    ('"sleep", "60"', '"sleep" "60"'),
    ("hunter2", "hunter2: x"),
    ("hunter2", "*hunter2"),
    ("hunter2", "!hunter2!x"),
    ("hunter2", "@hunter2"),
    ("hunter2", "[::]:hunter2"),
    ("hunter2", "'hunter2's'"),
    ("hunter2", '"C:\\Users\\hunter2"'),
    ("hunter2", "hunter2\t# old"),
    ("priority", "// the rest\npriority"),
    ("priority", "----------\npriority"),
    ("priority", "<<<<<<< HEAD\npriority"),
    ("priority", "---\npriority"),
    ("cluster:", "```yaml\ncluster:"),
]
HIDDEN_SLIPS = [
    ("  enabled", "\tenabled", "indented with a tab"),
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


@pytest.mark.parametrize(("right", "wrong"), SLIPS)
def test_a_slip_gets_one_message_that_quotes_no_value(tmp_path, right, wrong):
    with pytest.raises(InvalidConfiguration, match="is not valid YAML") as raised:
        loaded(tmp_path, CLEAN.replace(right, wrong, 1).replace("\n", "\r\n"))
    [place] = raised.value.details["places"]
    line = CLEAN.count("\n", 0, CLEAN.index(right)) + 1
    is_quote_open = wrong.count('"') % 2 == 1  # The parser reads on to the next quote.
    is_near = place["line"] in (line, line + 1) or (is_quote_open and place["line"] > line)
    assert is_near
    assert "hunter2" not in raised.value.message


@pytest.mark.parametrize(("right", "wrong", "cause"), HIDDEN_SLIPS)
def test_a_slip_that_cannot_be_seen_is_named_in_its_line(tmp_path, right, wrong, cause):
    with pytest.raises(InvalidConfiguration) as raised:
        loaded(tmp_path, CLEAN.replace(right, wrong, 1).replace("\n", "\r\n"))
    [place] = raised.value.details["places"]
    assert place["line"] == CLEAN.count("\n", 0, CLEAN.index(right)) + 1
    assert cause in raised.value.message
    assert "hunter2" not in raised.value.message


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


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (CLEAN.replace("hunter2", r'"\UFFFFFFFF"'), "has an escape beyond"),
        (f"%YAML 1.0\n---\n{CLEAN}", "remove the %YAML line"),
    ],
    ids=["escape", "version"],
)
def test_what_the_parser_has_no_error_for(tmp_path, text, said):
    with pytest.raises(InvalidConfiguration, match=said):
        loaded(tmp_path, text)

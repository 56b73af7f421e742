"""What a replica accepts does not depend on its Python."""

import re
import sys
import unicodedata
from hashlib import sha256

import pytest

from nefia.base.errors import InvalidArgument
from nefia.base.text import is_printable
from nefia.node.replication.decoding import PayloadDecoder
from nefia.state.codec import FEATURES, batch_of, encode_change
from nefia.state.commands import Change, NewTask, PushTasks
from nefia.state.validation import json_text
from tests import ROOT
from tests.state.any_python import NEW_CHARACTERS, stories, transcript

pytestmark = pytest.mark.slow

UNASSIGNED = "\U00050000"


@pytest.fixture(scope="module")
def refused():
    return {each for each in map(chr, range(sys.maxunicode + 1)) if not is_printable(each)}


@pytest.mark.release
def test_the_refused_characters_never_change(refused):
    listed = "".join(sorted(refused)).encode(errors="surrogatepass")
    assert sha256(listed).hexdigest()[:16] == "0702a39ea228af3f"


def test_every_character_that_a_release_has_accepted_on_this_python_is_accepted(refused):
    assert [each for each in refused if each.isprintable()] == []


def test_of_what_a_release_has_refused_only_unassigned_characters_are_accepted(refused):
    accepted = (each for each in map(chr, range(0x20000)) if each not in refused)
    assert {unicodedata.category(each) for each in accepted if not each.isprintable()} == {"Cn"}


def test_a_replica_accepts_characters_that_its_python_lacks():
    text = NEW_CHARACTERS + UNASSIGNED
    push = PushTasks((NewTask(b"0", text, text, key=text),))
    entry = batch_of([encode_change(Change(0, text, push))])
    assert PayloadDecoder(FEATURES).why_unsupported(1, entry) == ""


def test_the_interpreters_limit_on_digits_refuses_no_payload():
    json_text("payload", b'["\\ud800", %s]' % (b"9" * 5000), 10_000)


def test_a_refusal_quotes_no_exception_of_the_interpreter():
    with pytest.raises(InvalidArgument) as refusal:
        json_text("payload", b"[1,]", 10)
    assert refusal.value.message == '"payload" must be JSON.'


def test_the_state_machine_and_raft_ask_no_unicode_table():
    asks = re.compile(
        r"\.(is(printable|alpha|alnum|digit|decimal|numeric|space|lower|upper|identifier)"
        r"|casefold|title|splitlines)\(|unicodedata|re\.I|\\[wWdDsSb]"
    )
    sources = [*(ROOT / "nefia/state").rglob("*.py"), *(ROOT / "nefia/raft").rglob("*.py")]
    assert {
        path.name: found[0] for path in sources if (found := asks.search(path.read_text()))
    } == {}


def test_the_random_stories_have_entries_of_each_fate():
    fates = {line.split()[0] for line in transcript(stories([0]))}
    assert fates >= {"applied", "refused", "invalid"}

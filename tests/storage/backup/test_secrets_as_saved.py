"""Passphrases and keys are read as people save them, and a mistake in one is named."""

import codecs
import os

import pyrage
import pytest

from nefia.base.errors import InvalidArgument
from nefia.storage.backup.passphrases import Passphrase
from nefia.storage.backup.recipients import parse_identities, parse_recipients
from tests.storage.refusals import fails_with

FIRST, SECOND = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
PUBLIC, OTHER_PUBLIC = str(FIRST.to_public()), str(SECOND.to_public())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\n\n \n"])
def test_a_saved_passphrase_equals_the_typed_one(encoding, end):
    saved = Passphrase.saved(f"grün{end}".encode(encoding))
    assert saved == Passphrase.typed("grün")
    assert (saved.secret, list(saved.doubts())) == ("grün".encode(), [])


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_in_another_encoding_the_bytes_of_the_first_line_count(mark):
    assert Passphrase.saved(mark + b"gr\xfcn\r\nmore\r\n").secret == b"gr\xfcn"


def test_a_terminal_in_another_encoding_gives_the_same_bytes_as_a_file():
    assert Passphrase.typed("gr\udcfcn") == Passphrase.saved(b"gr\xfcn")


@pytest.mark.parametrize(
    ("content", "doubt"),
    [
        (b"gr\xfcn", "is not UTF-8 text"),
        ("gr\ufffdn".encode(), "has replacement characters"),
        ("a\u00a0b".encode(), "has a non-breaking space"),
        (b" word", "begins or ends with a space"),
        (b"word ", "begins or ends with a space"),
        (b"word\nmore", "is only the first line"),
    ],
)
def test_each_oddity_of_a_passphrase_gets_one_warning(content, doubt):
    [found] = Passphrase.saved(content).doubts()
    assert found.startswith(doubt)


@pytest.mark.parametrize("line", [b"# backup", b"// backup", b"; backup", b"=========="])
def test_a_comment_is_a_heading_only_above_another_line(line):
    assert Passphrase.saved(line + b"\nword").is_heading
    assert not Passphrase.saved(line + b"\n").is_heading
    assert not Passphrase.saved(b"#word\n" + line).is_heading


@pytest.mark.parametrize(("text", "page"), [("ñ", "cp1252"), ("ж", "cp1251"), ("ř", "cp1250")])
def test_a_passphrase_is_also_tried_in_the_code_pages_of_windows(text, page):
    spellings = Passphrase.typed(text).spellings()
    assert next(iter(spellings)) == text.encode()
    assert spellings[text.encode(page)] is False


def test_an_accent_is_tried_in_both_forms_and_as_an_earlier_release_garbled_it():
    exact = ["\u00e9".encode(), "e\u0301".encode(), b"\xe9"]
    expected = dict.fromkeys(exact, False) | {"\ufffd".encode(): True}
    assert Passphrase.typed("\u00e9").spellings() == expected
    assert Passphrase.typed("e\u0301").spellings() == expected
    assert Passphrase.saved(b"\xe9").spellings() == {b"\xe9": False, "\ufffd".encode(): True}


def test_a_printed_passphrase_shows_nothing_of_it():
    assert "s3cret" not in repr(Passphrase.typed("s3cret"))


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE])
def test_each_recipient_counts_once_whatever_surrounds_it(mark):
    values = [f"{os.fsdecode(mark)}{PUBLIC}\n\n# {PUBLIC}\n{OTHER_PUBLIC} laptop", PUBLIC]
    assert list(map(str, parse_recipients(values))) == [PUBLIC, OTHER_PUBLIC]


@pytest.mark.parametrize(
    ("value", "which"),
    [
        ("", "recipient 2 is"),
        ("# only a comment", "recipient 2 is"),
        (str(FIRST), "recipient 2 is"),
        ("age1" + "q" * 58, "recipient 2 is"),
        ("ssh-ed25519 AAAAC3Nz", "recipient 2 is"),
        (f"{OTHER_PUBLIC} {PUBLIC[:30]}", "recipient 2, or one in its line, is"),
    ],
    ids=["empty", "comment", "private", "mistyped", "truncated", "half a key behind it"],
)
def test_an_unusable_recipient_is_named_by_number_and_never_repeated(value, which):
    with fails_with(InvalidArgument, hint="give whole keys") as raised:
        parse_recipients([PUBLIC, value])
    assert raised.value.message == f"{which} not a supported public key"


def test_a_mistyped_or_commented_key_does_not_hide_the_others():
    text = f"{str(SECOND)[:-1]}\n\n# {SECOND}\n{str(FIRST).lower()}\n"
    assert list(map(str, parse_identities(text.encode(), "my.key"))) == [str(FIRST)]


@pytest.mark.parametrize(
    ("text", "cause", "hint"),
    [
        (str(FIRST)[:-1], "is incomplete or mistyped", f"has {len(str(FIRST))} characters"),
        (f"# created today\n{PUBLIC}", "holds a public key", "give its private key"),
        ("PuTTY-User-Key-File-3: ssh-ed25519", "in PuTTY's format", "puttygen"),
        ("age-encryption.org/v1", "itself encrypted", "age --decrypt"),
        ("-----BEGIN AGE ENCRYPTED FILE-----", "itself encrypted", "age --decrypt"),
        ("", "holds no age key", "ssh-keygen -p"),
    ],
    ids=["truncated", "public", "PuTTY", "encrypted", "armored", "empty"],
)
def test_a_file_without_a_usable_key_says_what_it_holds_instead(text, cause, hint):
    with fails_with(InvalidArgument, "my.key", cause, hint=hint):
        parse_identities(text.encode(), "my.key")

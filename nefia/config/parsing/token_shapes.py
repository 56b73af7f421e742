"""Tells a token from the other things that people write into a Reactor's token file.

Each line should be `TOKEN [HOST ...]`, and any 16 ASCII characters are a valid token. So a heading
such as `//web-tokens-2026`, or a long host name in the first column, would become a token that
anybody can guess. These heuristics tell them apart: a real token looks random, while headings and
host names consist of words that can be pronounced.
"""

from __future__ import annotations

import re
import string

MIN_SECRET_CHARACTERS = 16

_COMMENT = re.compile(r"(?://|/\*|<!--|;|\[|([-=*_~+])\1)")
"""How comments and headings begin in other formats: `//`, `/*`, `<!--`, `;`, `[` or a doubled sign.
"""
_NAME_CHARACTERS = re.compile(r"[\w/*<!>;:,.'@?&()\[\]=~+-]+")
_ABBREVIATION = re.compile(r"[a-z0-9]{1,5}|[A-Z0-9]{1,5}")
_PRONOUNCEABLE = re.compile(r"(?i)(?:[b-df-hj-np-tv-xz]{0,4}[aeiouy]{1,3}(?![aeiouy]))+[a-z]{0,4}")
"""Syllables of up to four consonants and one to three vowels, and then up to four more letters."""
_SHARE_OF_WORDS = 0.75
_HEX_OR_UUID = re.compile(r"(?i)[0-9a-f]{16,}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_PADDED = re.compile("[A-Za-z0-9+/]+={1,2}")
"""Base64 that ends in padding."""
_HOSTS = re.compile(r"[\w.*?:,;\[\]-]+")
_DOMAIN = re.compile(r"(?i).+\.(?:com|net|org|local|internal|lan|corp|arpa|example|[a-z]{2}):?")
_BESIDE_TOKEN = re.compile("""[,;:|"']|=(?!=*$)""")
"""Quotes and separators, as in `web="TOKEN"`. The padding of base64 does not match."""
_RULER_CHARACTERS = 3
_RUN = re.compile(r"(.)\1{3}")
_HEX_LENGTHS = (32, 64, 128)
"""The usual lengths of a token in hex: 16, 32 or 64 bytes."""
_BASE64_LENGTH = 88
"""The length of 64 bytes in base64, which `openssl rand -base64` prints on two lines."""


def is_ruler(line: str) -> bool:
    """Return whether `line` only repeats a few signs, such as `-----` or `=-=-=-`."""
    repeats = len({*line} - {" "}) <= _RULER_CHARACTERS or _RUN.search(line)
    return bool(repeats) and not any(map(str.isalnum, line))


def is_comment(line: str) -> bool:
    """Return whether `line` is a comment in another syntax than `#`, or a title in a ruler.

    Tokens in base64 can begin with `//` or `--` too, but they do not read as words.
    """
    first = line.split()[0]
    if not _COMMENT.match(line) or line.startswith(("-----BEGIN", "-----END")):
        return False
    could_be_token = len(first) >= MIN_SECRET_CHARACTERS and first.isascii()
    return not could_be_token or is_ruler(first) or _reads_as_words(first)


def has_host_first(first: str, others: list[str]) -> bool:
    """Return whether a line has the form `HOST TOKEN`."""
    if not _HOSTS.fullmatch(first) or _is_random(first):
        return False
    is_domain = _DOMAIN.fullmatch(first) and _reads_as_words(first)
    return any(_is_random(each) or (is_domain and _could_be_token(each)) for each in others)


def why_unclear(token: str, others: list[str]) -> str:
    """Return how a line may give more than was meant, or "". The text follows "line 3 of FILE".

    `others` are the remaining words of the line.
    """
    if others:
        second = others[0]
        if _reads_as_words(token) and _could_be_token(second) and not _reads_as_words(second):
            return "may have the host before the token; write `TOKEN HOST`, with a random token"
        return ""
    has_separator = any(each != token and _is_random(each) for each in _BESIDE_TOKEN.split(token))
    if has_separator or re.search("[,;]", token):
        return (
            "has quotes or a separator such as a comma, so all of it would be one token for every "
            "host; write `TOKEN HOST` with a space, or add the host * if that is intended"
        )
    if _reads_as_words(token):
        return (
            "looks like ordinary words, but would be a token for every host; begin it with # if "
            "it is a title, or add the host * if it is a token"
        )
    return ""


def is_wrapped(line: str, following: str) -> bool:
    """Return whether two lines are one token of a usual length that was wrapped."""
    whole = line + following
    if re.fullmatch("[0-9a-fA-F]+", whole):
        return len(whole) in _HEX_LENGTHS and len(line) not in _HEX_LENGTHS
    return bool(_PADDED.fullmatch(whole)) and len(whole) == _BASE64_LENGTH


def _could_be_token(host: str) -> bool:
    return len(host) >= MIN_SECRET_CHARACTERS and not re.search(r"[.*?]", host)


def _reads_as_words(text: str) -> bool:
    """Return whether `text` is mostly words and numbers, like `//web-tokens-2026` or `OldKeys`."""
    if _HEX_OR_UUID.search(text) or _PADDED.fullmatch(text) or not _NAME_CHARACTERS.fullmatch(text):
        return False
    pieces = re.findall("[A-Za-z0-9]+", text)
    spoken = filter(_is_spoken, pieces)
    return len("".join(spoken)) >= _SHARE_OF_WORDS * len("".join(pieces))


def _is_spoken(piece: str) -> bool:
    """Return whether letters and digits are an abbreviation, or words and then a number."""
    if _ABBREVIATION.fullmatch(piece):
        return True
    letters = piece.rstrip(string.digits)
    words = [letters] if letters.isupper() else re.split("(?<=.)(?=[A-Z])", letters)
    return not letters or all(len(w) > 2 and _PRONOUNCEABLE.fullmatch(w) for w in words)


def _is_random(word: str) -> bool:
    """Return whether `word` looks like a generated secret, which no host's name does."""
    if _HEX_OR_UUID.fullmatch(word):
        return True
    if _reads_as_words(word):
        return False
    has_both_cases = not (word.islower() or word.isupper())
    return bool(re.search(r"[^.]{16}" if has_both_cases else r"\w{20}", word))

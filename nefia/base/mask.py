"""Keeps the values of a service's variables out of what its commands have printed.

nefia cannot know which values are secrets, so it masks all but those that are certainly none. It
shows `${NAME}` in their place, from which the reader can still tell what went wrong.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple
from urllib.parse import unquote

MIN_SECRET_CHARACTERS = 4
"""A shorter value, such as 1 or yes, is no secret, and masking it would garble every message."""
FRAGMENT_CHARACTERS = 8
"""This many consecutive characters of a secret are masked wherever they appear."""
LOG_LEVELS = ("trace", "debug", "info", "notice", "warn", "warning", "error", "critical", "fatal")
HARMLESS_VALUES = frozenset({"true", "false", *LOG_LEVELS})
PATH_VARIABLES = frozenset({"PATH", "PYTHONPATH", "VIRTUAL_ENV"})
"""The paths in these variables are in every traceback."""

SECRET_NAME = re.compile(
    r"(SECRET|TOKEN|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|KEY)S?$", re.IGNORECASE
)
"""Tells a secret in an environment that also has paths and names."""

_MAY_BE_SECRET = re.compile(r"SECRET|TOKEN|PASS|PW|CRED|KEY|AUTH|SALT", re.IGNORECASE)
"""A variable with such a name holds no ordinary words, whatever they look like."""
_NAMING = re.compile(r"(^|_)(MODULE|APP|ENV|ENVIRONMENT|ENGINE|BACKEND|HOST|DB|USER|NAME)$")
"""A variable with such a name names something, as DJANGO_SETTINGS_MODULE does."""
_WORDS = re.compile(r"[a-z]{1,12}([./:_-][a-z]{1,12})*")
_WORD_IN_VALUE = re.compile(r"(?:^|[./:@_-]+)[a-z]{1,12}(?=([./:@_-]+|$))")
"""Matches a word such as "settings" or "localhost", with the punctuation around it."""

_RESTS = range(MIN_SECRET_CHARACTERS, FRAGMENT_CHARACTERS)
"""The lengths of a secret's beginning or end that are masked where the output was cut."""
_STYLE = re.compile(r"\x1b\[[0-9;]{0,40}[mK]")
"""A terminal's code for a colour, or for clearing the line. It could stand inside a value."""
_ELLIPSIS = re.compile(r" ?\.{3,}")
_NUMBER = re.compile(rf"[0-9]{{{MIN_SECRET_CHARACTERS},}}")
_NO_PATH = re.compile(rb"\0{%d,}" % MIN_SECRET_CHARACTERS)
"""Matches a stretch that is worth masking, in the bytes that mark a text's harmless paths."""
_PASSWORDS = (
    # postgres://app:PASSWORD@db/shop. The password may have an @, and another URL may follow.
    r"://[^\s:/]{0,256}:((?:(?!://)\S){1,1024})@",
    # https://TOKEN@git.example.com
    r"https?://([^\s:/@]{1,1024})@",
    # app:PASSWORD@tcp(db)/shop, as Go's driver for MySQL takes it
    r"^[^\s:/]*:(\S+)@(?:tcp|unix)\(",
    # password=PASSWORD, in a query, in libpq's or ODBC's connection string, or in JSON
    r"""(?:password|passwd|pwd|secret|token|api_?key)"? ?[=:] ?"""
    r"""(?:'([^']+)'|"([^"]+)"|\{([^}]+)\}|([^\s;&]+))""",
)


def passwords_in(value: str) -> list[str]:
    """Return the passwords within a URL or a connection string, as written and percent-decoded."""
    matches = (each for form in _PASSWORDS for each in re.finditer(form, value, re.IGNORECASE))
    written = [password for each in matches for password in each.groups() if password]
    return [*dict.fromkeys([*written, *map(unquote, written)])]


class _Span(NamedTuple):
    """A stretch of text to mask, with the variable whose value has it."""

    first: int
    end: int
    name: str


class Mask:
    """Masks the values of some variables in text.

    Output is cut, by nefia and by the programs themselves, so parts of a value are masked too. A
    value that a program has encoded, for example in base64, is not recognized.

    The variables in `always` are masked even if they look harmless. `placeholder` replaces a value,
    with the variable's name for `{}`.
    """

    def __init__(
        self,
        env: Iterable[tuple[str, str]],
        *,
        always: Collection[str] = (),
        placeholder: str = "${{{}}}",
    ) -> None:
        self._placeholder = placeholder
        self._paths: set[str] = set()
        """The paths that are never masked."""
        self._secrets: dict[str, str] = {}
        """The values that are not numbers, each with its variable's name."""
        self._numbers: dict[str, str] = {}
        """The values of digits alone, each with its variable's name."""
        self._fragments: dict[str, str] = {}
        for name, value in env:
            if name in always or not _is_harmless(name, value):
                is_secret = name in always or _MAY_BE_SECRET.search(name)
                self._add(name, value, has_words=not is_secret)
                # A program may print a password alone, and it may be shorter than a fragment.
                for password in passwords_in(value):
                    self._add(name, password, has_words=False)
            elif name in PATH_VARIABLES:
                self._paths.update(_paths_in(value))
        numbers = self._numbers.items()
        self._long_numbers = {it: name for it, name in numbers if len(it) >= FRAGMENT_CHARACTERS}
        secrets = self._secrets.items()
        self._heads = {it[:size]: name for it, name in secrets for size in _RESTS}
        self._tails = {it[-size:]: name for it, name in secrets for size in _RESTS}

    def _add(self, name: str, value: str, *, has_words: bool) -> None:
        """With `has_words`, a single word of the value stays readable where it stands alone."""
        # `cause_of_failure` picks single lines, and collapses white space.
        lines = {line.strip() for line in value.splitlines()}
        lines |= {" ".join(line.split()) for line in lines}
        known = self._numbers if _NUMBER.fullmatch(value.strip()) else self._secrets
        for line in lines:
            if len(line) >= MIN_SECRET_CHARACTERS:
                known.setdefault(line, name)
            if known is self._secrets:
                self._fragments |= dict.fromkeys(_fragments_of(line, has_words), name)

    def line(self, text: str) -> str:
        """Return a whole line of output without the values."""
        text = _STYLE.sub("", text)
        return self._replaced(text, self._spans(text))

    def output(self, output: str | bytes | bytearray) -> str:
        """Return a program's output, which may be cut at both ends, without the values."""
        text = output if isinstance(output, str) else output.decode(errors="replace")
        text = _STYLE.sub("", text)
        # A cut may have left less than a fragment, and may have split a character.
        start = len(text) - len(text.lstrip("\ufffd"))
        end = len(text.rstrip("\ufffd").rstrip())
        spans = [*self._spans(text), *self._after_cut(text, start), *self._before_cut(text, end)]
        return self._replaced(text, spans)

    def command(self, text: str) -> str:
        """Return a command line, or an error that quotes one, without whole values.

        Parts stay, since a program's path often shares one with a variable.
        """
        return self._replaced(text, [*_occurrences(text, self._secrets), *self._numbers_in(text)])

    def _spans(self, text: str) -> Iterator[_Span]:
        """Yield the stretches to mask in text that nefia has not cut. They may overlap."""
        yield from _occurrences(text, self._secrets)
        yield from self._numbers_in(text)
        for first in range(len(text) - FRAGMENT_CHARACTERS + 1) if self._fragments else ():
            end = first + FRAGMENT_CHARACTERS
            if name := self._fragments.get(text[first:end]):
                yield _Span(first, end, name)
        for ellipsis in _ELLIPSIS.finditer(text):
            yield from self._before_cut(text, ellipsis.start())

    def _numbers_in(self, text: str) -> Iterator[_Span]:
        """A short value counts only as a whole number, or the port 8000 would garble order 180007.

        A long one is not part of another number by chance, but may follow an escape such as %20.
        """
        for number in _NUMBER.finditer(text) if self._numbers else ():
            if name := self._numbers.get(number[0]):
                yield _Span(*number.span(), name)
        yield from _occurrences(text, self._long_numbers)

    def _after_cut(self, text: str, cut: int) -> Iterator[_Span]:
        """Yield the end of a secret that follows the position `cut`."""
        for size in _RESTS:
            if name := self._tails.get(text[cut : cut + size]):
                yield _Span(cut, cut + size, name)
        if digits := _NUMBER.match(text, cut):
            for number, name in self._numbers.items():
                if number.endswith(digits[0]):
                    yield _Span(*digits.span(), name)

    def _before_cut(self, text: str, cut: int) -> Iterator[_Span]:
        """Yield the beginning of a secret that precedes the position `cut`."""
        for size in _RESTS:
            if cut >= size and (name := self._heads.get(text[cut - size : cut])):
                yield _Span(cut - size, cut, name)
        first = cut
        while self._numbers and first > 0 and text[first - 1].isdecimal():
            first -= 1
        if cut - first >= MIN_SECRET_CHARACTERS:
            for number, name in self._numbers.items():
                if number.startswith(text[first:cut]):
                    yield _Span(first, cut, name)

    def _replaced(self, text: str, spans: Iterable[_Span]) -> str:
        pieces = []
        shown_from = 0
        for first, end, name in self._outside_paths(text, _merged(spans)):
            # Values may share fragments, so a whole value knows its variable best.
            name = self._secrets.get(text[first:end], name)
            pieces += [text[shown_from:first], self._placeholder.format(name)]
            shown_from = end
        return "".join(pieces) + text[shown_from:]

    def _outside_paths(self, text: str, spans: list[_Span]) -> Iterator[_Span]:
        """Take the harmless paths out of the spans.

        With the virtual environment /srv/shop/venv, the value /srv/shop/static must not garble the
        paths of a traceback. A whole value that reaches beyond such a path is still masked whole.
        """
        is_path = bytearray(len(text))
        for first, end, _ in _occurrences(text, dict.fromkeys(self._paths, "")) if spans else ():
            is_path[first:end] = b"\1" * (end - first)
        for first, end, name in spans:
            if text[first:end] in self._secrets and 0 in is_path[first:end]:
                yield _Span(first, end, name)
            else:
                yield from (
                    _Span(*it.span(), name) for it in _NO_PATH.finditer(is_path, first, end)
                )


def _is_harmless(name: str, value: str) -> bool:
    if name in PATH_VARIABLES or value.strip().lower() in HARMLESS_VALUES:
        return True
    is_name = _NAMING.search(name) and not _MAY_BE_SECRET.search(name)
    return bool(is_name and _WORDS.fullmatch(value))


def _paths_in(value: str) -> Iterator[str]:
    return (path for path in value.split(os.pathsep) if len(path) >= MIN_SECRET_CHARACTERS)


def _fragments_of(secret: str, has_words: bool) -> Iterator[str]:
    """Leave out those within one word. A value that is a single word may be a password."""
    in_a_word: set[int] = set()
    for word in _WORD_IN_VALUE.finditer(secret) if has_words and not secret.isalpha() else ():
        in_a_word.update(range(word.start(), word.end(1) - FRAGMENT_CHARACTERS + 1))
    for first in range(len(secret) - FRAGMENT_CHARACTERS + 1):
        if first not in in_a_word:
            yield secret[first : first + FRAGMENT_CHARACTERS]


def _occurrences(text: str, names: dict[str, str]) -> Iterator[_Span]:
    """Yield each place at which `text` has a key of `names`, also where two overlap."""
    for value, name in names.items():
        first = text.find(value)
        while first >= 0:
            yield _Span(first, first + len(value), name)
            first = text.find(value, first + 1)


def _merged(spans: Iterable[_Span]) -> list[_Span]:
    """Return the spans in order, with those joined that overlap."""
    merged: list[_Span] = []
    for span in sorted(spans):
        if merged and span.first < merged[-1].end:
            merged[-1] = merged[-1]._replace(end=max(merged[-1].end, span.end))
        else:
            merged.append(span)
    return merged

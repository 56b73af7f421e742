"""Names for the peers of a tunnel's file, from the comments that people and set-up tools write.

# Client: Tom Laptop (2)      wg-easy            ### begin mira ###     PiVPN
# Name:   Tom Laptop          wireguard-ui       # BEGIN_PEER mira      wireguard-install
# friendly_name=peer_mira     linuxserver        # mira                 by hand
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Iterator

from nefia.base.text import MAX_PEER_NAME_CHARACTERS, PEER_NAME, PEER_NAME_LETTERS

MAX_COMMENT_CHARACTERS = 200
MAX_WORDS = 5
"""A longer comment without a label is a remark, not a name."""

_LABEL = re.compile(
    r"(?:(?:friendly_|client |peer )?name|client|begin(?:_peer| ansible managed block)?)[\s=:]+"
    r"|(?:peer|user|device|description)\s*[=:]\s*",
    re.IGNORECASE,
)
_ID = re.compile(r"(?<=\S)\s+[(\[][^()\[\]]*[)\]]$")
"""A final part in brackets, such as the "(2)" that wg-easy adds."""
_SETTING = re.compile(r"[=:]|[A-Za-z0-9+/]{40}")
"""A comment with a value in it may hold a secret key."""
_OTHER_CHARACTERS = re.compile(rf"[^{PEER_NAME_LETTERS}._@-]+")
_FORMER = re.compile(
    r"#+\s*(?:(?:(?:friendly_)?name|client|begin|begin_peer)[\s=:]+)?"
    r"([a-z0-9][a-z0-9._@-]{0,39})[\s#]*",
    re.IGNORECASE | re.ASCII,
)


def former_name_in(lines: Iterable[str]) -> str:
    """Return the name that version 0.1 found in these lines, or "". Scripts may still use it."""
    short = (line for line in lines if len(line) <= MAX_COMMENT_CHARACTERS)
    return next((found[1] for found in map(_FORMER.fullmatch, short) if found), "")


def name_in(comments: Iterable[str]) -> str:
    """Return the best name in `comments`, or "". The nearest comment comes first, and wins a tie.

    A labelled name is better than a single word, and that is better than several words.
    """
    candidates = filter(None, map(_candidate, comments))
    return min(candidates, key=lambda each: each[0], default=(0, ""))[1]


def _candidate(comment: str) -> tuple[int, str] | None:
    """Return a rank, of which the lowest is best, and the name; or None if there is no name."""
    if len(comment) > MAX_COMMENT_CHARACTERS:
        return None
    text = " ".join(comment.split()).strip("# ")
    label = _LABEL.match(text)
    text = _ID.sub("", text[label.end() :] if label else text)
    name = as_name(text)
    words = len(text.split())
    if not name or _SETTING.search(text) or (words > MAX_WORDS and not label):
        return None
    if label:
        return 0, name
    is_number = not any(map(str.isalpha, name))  # such as a date
    if is_number:
        return 3, name
    if words == 1:
        return 1, name
    return 2, name


def as_name(text: str) -> str:
    """Turn text into a peer's name, which may be empty: "Tom's Laptop" becomes "Toms-Laptop"."""
    plain = re.sub("['\N{RIGHT SINGLE QUOTATION MARK}]", "", composed(text))
    words = filter(None, _OTHER_CHARACTERS.split(plain))
    name = "-".join([word for word in words if word != "-"])
    return name.lstrip("._@-")[:MAX_PEER_NAME_CHARACTERS]


def numbered(names: Collection[str], others: Collection[str] = ()) -> Iterator[str]:
    """Yield the names, made unique: a second "tom" becomes "tom-2". `others` are in use already."""
    taken = {*names, *others}
    seen = Counter(others)
    for wanted in names:
        name = wanted
        seen[wanted] += 1
        while seen[wanted] > 1 and name in taken:
            suffix = f"-{seen[wanted]}"
            name = wanted[: MAX_PEER_NAME_CHARACTERS - len(suffix)] + suffix
            if name in taken:
                seen[wanted] += 1
        taken.add(name)
        yield name


def composed(text: str) -> str:
    """Return the form in which names are compared: "é" can be one character or two."""
    return unicodedata.normalize("NFC", text)


def as_stored(name: str) -> str:
    """Return the form in which a new name is stored. Composing makes a few valid names invalid."""
    return composed(name) if re.fullmatch(PEER_NAME, composed(name)) else name

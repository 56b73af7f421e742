"""What a search of the devices, the people, the connection log and the history matches.

Somebody at a help desk types "muller jurgen" for Jürgen Müller. So each word has to be found by
itself, in any order, and neither case nor accents count.
"""

import re
import unicodedata
from collections.abc import Iterable

from attrs import frozen

from nefia.base.text import ip_of

_ACCENTS = re.compile("[\u0300-\u036f]")
"""The marks of other scripts, such as Japanese and Devanagari, make another letter."""
_BASE_LETTERS = str.maketrans("øłđðħ\N{LATIN SMALL LETTER DOTLESS I}", "olddhi")
"""Unicode does not divide these into a letter and an accent."""


def folded(text: str) -> str:
    """Return the text without case and accents."""
    if text.isascii():
        return text.lower()
    letters = unicodedata.normalize("NFKD", text).casefold().translate(_BASE_LETTERS)
    return unicodedata.normalize("NFC", _ACCENTS.sub("", letters))


@frozen
class Search:
    words: tuple[str, ...]
    """They are folded. A search without words finds everything."""
    addresses: tuple[str, ...] = ()
    """The words that are IP addresses, which may lie in the network behind a router."""

    @classmethod
    def of(cls, typed: str) -> Search:
        """A comma divides words too, as in "Müller, Jürgen"."""
        words = tuple(dict.fromkeys(folded(typed).replace(",", " ").split()))
        return cls(words, tuple([each for each in words if "%" not in each and ip_of(each)]))

    @property
    def longest_word(self) -> str:
        """The word to look up in an index, since it usually has the fewest hits."""
        return max(self.words, key=len, default="")

    def finds(self, texts: Iterable[str]) -> bool:
        """Tell whether each word is a part of one of these texts."""
        if not self.words:
            return True
        searched = " ".join(map(folded, texts))
        return all(word in searched for word in self.words)

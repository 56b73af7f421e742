"""Decodes text as editors and shells save it, and names the stray characters that they leave.

Every reader of a file that a person wrote uses this module: nefia.yaml, wg-quick files, token
files, certificates and JSON payloads.
"""

import json
import re
import unicodedata

TYPOGRAPHIC_QUOTES = tuple("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")
GARBLED = "\N{REPLACEMENT CHARACTER}"
"""What stands for bytes that could not be decoded."""
ZERO_WIDTH = re.compile("[\u00ad\u200b-\u200f\u202a-\u202e\u2060-\u2069\ufeff]")
"""Matches the marks that word processors and web pages put into text."""


class NotText(ValueError):
    """The bytes are in another encoding, such as Windows-1252. A guess could garble them."""

    def __init__(self, line: int) -> None:
        super().__init__("is not UTF-8 text")
        self.line = line


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and drop a byte order mark.

    Raises NotText, unless `errors` is "replace".
    """
    try:
        return content.decode(json.detect_encoding(content), errors).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        raise NotText(error.object.count(b"\n", 0, error.start) + 1) from None


def invisible_character(text: str) -> str | None:
    """Name the first character that a reader cannot see or tell from a space, if there is one."""
    found = next((character for character in text if not character.isprintable()), None)
    if found is None:
        return None
    if found == "\N{NO-BREAK SPACE}":
        return "a non-breaking space"
    name = unicodedata.name(found, "").lower()
    return f"the invisible character U+{ord(found):04X}" + (f" ({name})" if name else "")

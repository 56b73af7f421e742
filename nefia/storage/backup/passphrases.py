"""A backup's passphrase, as it is typed or saved in a file.

The same words can be different bytes, depending on the editor and the system. So a backup warns of
a doubtful passphrase, and a restore tries several *spellings* of it. A spelling is *garbled* if
U+FFFD has replaced the bytes that were not UTF-8.
"""

import codecs
import unicodedata
from collections.abc import Iterator
from contextlib import suppress

from attrs import field, frozen

from nefia.base.encodings import GARBLED, decode_text, invisible_character
from nefia.base.secret_files import clean_lines

_CODE_PAGES = ("cp1252", "cp1251", "cp1250")
"""The encodings of Windows in western and eastern Europe."""


@frozen
class Passphrase:
    """A passphrase exactly as it was given. `doubts` names likely mistakes in it."""

    secret: bytes = field(repr=False)
    as_text: str = field(repr=False)
    """The passphrase with `GARBLED` for all that is not UTF-8, which 0.2.0 encrypted with."""
    has_more_lines: bool = False

    @classmethod
    def typed(cls, text: str) -> Passphrase:
        secret = text.encode(errors="surrogateescape")
        return cls(secret, secret.decode(errors="replace"))

    @classmethod
    def saved(cls, content: bytes) -> Passphrase:
        """Return the first line of a file: in UTF-8 if it is text, and otherwise as it is."""
        text = decode_text(content, "replace").partition("\n")[0].removesuffix("\r")
        raw = content.removeprefix(codecs.BOM_UTF8).partition(b"\n")[0].removesuffix(b"\r")
        has_more_lines = sum(map(bool, clean_lines(content))) > 1
        return cls(raw if GARBLED in text else text.encode(), text, has_more_lines)

    @property
    def is_heading(self) -> bool:
        """Whether this first line looks like a comment or a ruler above the real passphrase."""
        is_ruler = not any(map(str.isalnum, self.as_text))
        is_comment = is_ruler or self.as_text.startswith(("# ", "// ", "; "))
        return self.has_more_lines and is_comment

    def doubts(self) -> Iterator[str]:
        """Yield sentences, each to follow "the passphrase"."""
        if self.secret != self.as_text.encode():
            yield "is not UTF-8 text, so its raw bytes are used; save it as UTF-8"
        elif GARBLED in self.as_text:
            yield "has replacement characters where an editor lost letters; choose a new one"
        elif stray := invisible_character(self.as_text):
            yield f"has {stray}, which counts as a part of it"
        elif self.as_text != self.as_text.strip():
            yield "begins or ends with a space, which counts as a part of it"
        if self.has_more_lines:
            yield "is only the first line of its file"

    def spellings(self) -> dict[bytes, bool]:
        """Return the bytes that a backup may have been made with, and whether each is garbled.

        The file may have been in a code page then, and have been saved as UTF-8 since. An accent
        may also be a character of its own on one machine, and a part of its letter on another.
        """
        exact = [self.secret]
        if GARBLED not in self.as_text:
            composed = unicodedata.normalize("NFC", self.as_text)
            exact += composed.encode(), unicodedata.normalize("NFD", composed).encode()
            for name in _CODE_PAGES:
                with suppress(UnicodeEncodeError):
                    exact.append(composed.encode(name))
        texts = [self.as_text, *(each.decode(errors="replace") for each in exact)]
        garbled = [text.encode() for text in texts if GARBLED in text]
        return dict.fromkeys(exact, False) | dict.fromkeys(garbled, True)

"""Text files as editors and shells save them: UTF-8, or UTF-16 or UTF-32 with a byte order mark."""

from __future__ import annotations

import codecs

_BY_MARK = (
    # The mark of UTF-32 begins with that of UTF-16, so it comes first.
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)


class NotText(ValueError):
    """Bytes in another encoding, such as Windows-1252. A guess would garble them silently."""

    def __init__(self, line: int) -> None:
        super().__init__("is not UTF-8 text")
        self.line = line


def decode_text(content: bytes, errors: str = "strict") -> str:
    """The text without its byte order mark. Raises NotText, unless `errors` is "replace"."""
    encoding = next((name for marks, name in _BY_MARK if content.startswith(marks)), "utf-8-sig")
    try:
        return content.decode(encoding, errors)
    except UnicodeDecodeError as error:
        raise NotText(error.object.count(b"\n", 0, error.start) + 1) from None

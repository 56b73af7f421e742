"""Reads the files that hold secrets: keys, passphrases, tokens, headers and tunnels.

Every kind is read by `read_file`, and every kind that is made of words is split by `text_lines`,
so that all accept the same encodings and give the same reasons. No reason quotes the content.
"""

import os
import re
from pathlib import Path

from nefia.base.encodings import ZERO_WIDTH, decode_text
from nefia.base.system import why_not_secret


class UnusableFile(ValueError):
    """A file cannot be used. The text is meant to follow the file's name."""


class OversizedFile(UnusableFile):
    """The file is too large to be of the kind that was asked for."""


def read_file(path: Path, max_bytes: int, *, is_private: bool = False) -> bytes:
    """Return the content of a file or a pipe. Raises OSError and UnusableFile.

    If it `is_private`, no other user may own or read it.
    """
    with path.open("rb") as file:
        content = file.read(max_bytes + 1)
        if is_private and (why := why_not_secret(path, os.fstat(file.fileno()))):
            raise UnusableFile(why)
    if len(content) > max_bytes:
        raise OversizedFile(f"is larger than {max_bytes} bytes; is it the right file?")
    return content


def why_unusable(error: OSError | UnusableFile) -> str:
    """Return an error of `read_file` as the words that follow the file's name."""
    return f"cannot be read: {error.strerror}" if isinstance(error, OSError) else str(error)


def text_lines(content: bytes) -> list[str]:
    """Return all lines, without byte order marks and the spaces around them.

    A comment may be in any encoding, so bytes that are not UTF-8 become `encodings.GARBLED`.
    """
    # Files that were joined with `cat` can have a byte order mark on any line.
    text = decode_text(content, "replace").replace("\ufeff", "")
    return [line.strip() for line in text.splitlines()]


def clean_lines(content: bytes) -> list[str]:
    """Like `text_lines`, for keys, whose alphabets have no odd space or zero-width character."""
    return [" ".join(ZERO_WIDTH.sub("", line).split()) for line in text_lines(content)]


def clean_pem(content: bytes) -> bytes:
    """Undo what editors and web pages do to PEM: encodings, odd spaces, indentation, line ends."""
    text = "".join(f"{line}\n" for line in clean_lines(content))
    return re.sub("(?<=-----)(?=-----BEGIN)", "\n", text).encode()  # `cat` of unterminated files

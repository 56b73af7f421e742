"""Turns errors and results into text that a task can store. A cut says how much it has left out."""

import os

from nefia.base.mask import SECRET_NAME, Mask, passwords_in

MAX_ERROR_BYTES = 16 * 1024
"""The limit of `nefia.state.limits`, which a worker does not import."""
MAX_QUOTED_CHARACTERS = 40_000
"""The limit for a result that is stored as a string. It fits even if JSON takes six bytes for each
character."""
MAX_CAUSES = 8
CUT_NOTE_BYTES = 64
"""Room for the note in the place of a cut."""


def error_text(error: BaseException) -> str:
    """Describe an exception, with its notes and the exceptions that have caused it."""
    parts: list[str] = []
    following: BaseException | None = error
    while following is not None and len(parts) < MAX_CAUSES:
        parts.append(_described(following))
        context = None if following.__suppress_context__ else following.__context__
        following = following.__cause__ or context
    return _without_secrets("\ncaused by ".join(parts))


def _without_secrets(text: str) -> str:
    """A driver's error often quotes its URL, and every member stores a task's error."""
    secrets = []
    for name, value in os.environ.items():
        found = [value] if SECRET_NAME.search(name) else passwords_in(value)
        secrets += [(name, each) for each in found]
    mask = Mask(secrets, placeholder="***")
    return "\n".join(map(mask.line, text.split("\n")))


def shortened_error(text: str) -> str:
    return _shortened(text, MAX_ERROR_BYTES)


def result_text(result: object) -> str:
    """Return the text that stands in for a result that is not JSON, or is too large."""
    return _shortened(_repr(result), MAX_QUOTED_CHARACTERS)


def _described(error: BaseException) -> str:
    text = _repr(error)
    try:
        message = str(error)
    except Exception:
        message = ""
    # The message can have more than the arguments, such as the file name of an OSError.
    if message not in text and repr(message) not in text:
        text += f": {message}"
    return "\n".join([text, *map(str, getattr(error, "__notes__", ()))])


def _repr(value: object) -> str:
    try:
        return repr(value)
    except Exception as error:  # An integer with thousands of digits has no text, for example.
        return f"<{type(value).__name__} that cannot be shown: {error}>"


def _shortened(text: str, most_bytes: int) -> str:
    """Cut out the middle, since the beginning says what happened, and the end often says why."""
    data = text.encode(errors="backslashreplace")
    if len(data) <= most_bytes:
        return data.decode()
    half = (most_bytes - CUT_NOTE_BYTES) // 2
    head = data[:half].decode(errors="ignore")
    tail = data[-half:].decode(errors="ignore")
    left_out = len(data) - len(head.encode()) - len(tail.encode())
    return f"{head} [{left_out} bytes are left out] {tail}"

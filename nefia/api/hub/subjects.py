"""The subjects of guests: the name or the email address under which each was added.

A person's id is a hash of their subject, and the history and the connection log go by the id. So
the subject of a deleted guest is *spent*. The next guest who is added as `Ann` is the second
*generation* of that text, and has a subject such as `Ann #2-5f0c1e`. People go on typing `Ann`.

The mark ends in a checksum of the text, because a guest may really be called `Intern #2`.
"""

import re
from hashlib import sha256

from nefia.api.hub.grants import MAX_PERSON_CHARACTERS

ADDRESS = re.compile(r"([^\s@]+)@[^\s@]+")
"""An email address. The group is its local part."""
_MARKED = re.compile(r"(?P<text>.*) #(?P<number>[0-9]{1,9})-[0-9a-f]{6}")


def is_address(text: str) -> bool:
    return ADDRESS.fullmatch(text) is not None


def of_generation(text: str, number: int) -> str:
    """Return the subject of the first, the second or a later guest who is added as `text`."""
    if number == 1:
        return text
    checksum = sha256(text.encode(errors="replace")).hexdigest()[:6]
    mark = f" #{number}-{checksum}"
    return text[: MAX_PERSON_CHARACTERS - len(mark)] + mark


def as_typed(subject: str) -> str:
    """Return a guest's subject without the mark of its generation.

    A text that was cut to make room for the mark is returned as it is stored.
    """
    marked = _MARKED.fullmatch(subject)
    if marked and of_generation(marked["text"], int(marked["number"])) == subject:
        return marked["text"]
    return subject

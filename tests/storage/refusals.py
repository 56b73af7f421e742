"""Checks that an error tells the operator what is wrong, where, and what to do."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from nefia.base.errors import NefiaError


@contextmanager
def fails_with(
    kind: type[NefiaError], *facts: object, hint: object = ""
) -> Iterator[pytest.ExceptionInfo]:
    """Expect exactly this class, with each fact in its message and `hint` in its hint."""
    with pytest.raises(kind) as raised:
        yield raised
    assert raised.type is kind
    for fact in facts:
        assert str(fact) in raised.value.message
    assert str(hint) in raised.value.hint

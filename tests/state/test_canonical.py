"""The bytes that digests and fingerprints hash equal those of the releases, which used msgpack."""

import attrs
import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import Struct

from nefia.state import records
from nefia.state.tables import canonical, canonical_plain

pytestmark = pytest.mark.slow


def released_default(value):
    if isinstance(value, int):
        return str(value)
    is_struct = isinstance(value, Struct)
    names = value.__struct_fields__ if is_struct else [it.name for it in attrs.fields(type(value))]
    fields = [getattr(value, name) for name in names]
    return type(value).__name__, fields[0] if len(fields) == 1 else fields or None


def released(value):
    return msgpack.packb(value, default=released_default, unicode_errors="surrogatepass")


TEXTS = st.text(st.one_of(st.characters(), st.characters(categories=["Cs"])))
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**70), 2**70),
    st.binary(),
    TEXTS,
    st.sampled_from(records.TaskState),
)


def containers(items):
    return st.one_of(st.lists(items), st.lists(items).map(tuple), st.dictionaries(TEXTS, items))


def records_of(items):
    return st.one_of(
        st.just(records.TimeOutcome()),
        st.builds(records.ApplicationOutcome, items),
        st.builds(records.Refusal, items, items),
        st.builds(records.Memory, items, items, items, items),
    )


@given(st.recursive(SCALARS, containers, max_leaves=10))
@example([edge + step for edge in (-(2**63), 2**63, 2**64) for step in (-1, 0, 1)])
@example(["\ud800" + "x" * (size - 3) for size in (31, 32, 255, 256, 65_535, 65_536)])
@example([{f"\ud800{key}": key for key in range(count)} for count in (15, 16, 300)])
def test_plain_values(value):
    assert canonical(value) == canonical_plain(value) == released(value)


@given(st.recursive(SCALARS, lambda items: containers(items) | records_of(items), max_leaves=10))
def test_values_with_records(value):
    assert canonical(value) == released(value)

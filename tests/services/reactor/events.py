"""Random events, for Hypothesis."""

from hypothesis import strategies as st

from nefia.config.schema.reactor import SEVERITIES

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(st.characters(codec="utf-8")),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(st.characters(codec="utf-8")), inner, max_size=3)
    ),
    max_leaves=8,
)
NAMES = st.text(st.characters(codec="utf-8", categories=["L", "N", "P"]), min_size=1, max_size=99)
EVENTS = st.fixed_dictionaries(
    {"id": NAMES, "type": NAMES, "host": NAMES},
    optional={
        "severity": st.sampled_from(SEVERITIES),
        "data": st.dictionaries(st.text(st.characters(codec="utf-8")), JSON, max_size=4),
    },
)

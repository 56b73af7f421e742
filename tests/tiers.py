"""Which markers put a test into the landing check. The gates of a release run every test.

| a test with these markers             | is also run by            |
|---------------------------------------|---------------------------|
| none                                  | `scripts/test`            |
| `slow`                                | `scripts/test --slow`     |
| `release`                             | nothing                   |
| `landing(first=2)`                    | its other cases: nothing  |
| `realtime`, `end_to_end` or `netns`   | nothing                   |
| one of those three, and `smoke`       | `scripts/test --realtime` |
| one of those three, and `quick`       | `scripts/test`            |

.ci/run runs the tests of all three forms of `scripts/test`. The tests in tests/trials/ take
minutes, so they are marked `trial`, and each of their files is a stage of its own.
"""

from collections import Counter

import pytest

ON_REAL_TIME = {"realtime", "end_to_end", "netns", "trial"}


def implied_markers(own: set[str]) -> set[str]:
    """Return what the markers `own` imply, so that `-m` needs only three names."""
    if own.isdisjoint(ON_REAL_TIME):
        return set()
    if "quick" in own:
        return {"realtime"}
    return {"realtime", "slow" if "smoke" in own else "release"}


def mark_later_cases(items: list[pytest.Item]) -> None:
    """Mark a test's cases `release`, except for as many as its marker `landing` asks for."""
    seen = Counter()
    for item in items:
        if marker := item.get_closest_marker("landing"):
            test = item.nodeid.partition("[")[0]
            seen[test] += 1
            if seen[test] > marker.kwargs["first"]:
                item.add_marker("release")


def mostly_for_release(values, *, landing):
    """Return parameters of which the landing check runs only the first `landing`."""
    values = list(values)
    later = [pytest.param(value, marks=pytest.mark.release) for value in values[landing:]]
    return values[:landing] + later

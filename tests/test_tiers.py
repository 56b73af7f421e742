"""The markers that leave a test to the gates of a release."""

from unittest.mock import Mock

import pytest

from tests.tiers import mark_later_cases


def case(name, marker):
    return Mock(nodeid=name, get_closest_marker={"landing": marker}.get)


def test_only_the_first_cases_of_each_marked_test_stay_in_the_landing_check():
    two = pytest.mark.landing(first=2).mark
    markers = {"a": two, "b": two, "c": None}
    cases = [case(f"{test}[{n}]", marker) for n in (1, 2, 3) for test, marker in markers.items()]
    mark_later_cases(cases)
    assert [each.nodeid for each in cases if each.add_marker.called] == ["a[3]", "b[3]"]

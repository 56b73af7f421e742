"""Whom a condition concerns, and how it is cut to fit into an event."""

import msgspec
import pytest

from nefia.api.remarks import Coded
from nefia.node.conditions.present import CUTS, located, shortened
from nefia.node.conditions.reports import Report, ReportEntry, _decode
from nefia.state.codec import Malformed


def test_a_condition_of_the_cluster_concerns_the_member_that_it_names_not_its_reporter():
    condition = Coded("member_unreachable", "fault", "b does not answer", {"node": "b"})
    assert located(condition, "a", is_lasting=True).node_id == "b"


def test_a_text_is_cut_only_beyond_the_limit_and_then_has_just_that_length():
    characters, _ = CUTS[0]
    whole, cut = (
        shortened(Coded("later", "warning", "x" * length)).message
        for length in (characters, characters + 1)
    )
    assert (whole, cut) == ("x" * characters, "x" * (characters - 3) + "...")


def test_a_member_cannot_report_any_number_of_conditions():
    def report(count):
        entry = ReportEntry(Coded("later", "warning", "x"), is_lasting=True)
        return msgspec.json.encode(Report(1, [entry] * count))

    assert len(_decode(report(64)).conditions) == 64
    with pytest.raises(Malformed, match="length"):
        _decode(report(65))

"""The order of several members' entries, and the lines of a unit's journal."""

from __future__ import annotations

import json

from nefia.api.service_logs import LogEntry
from nefia.base.mask import Mask
from nefia.services.logs import in_order
from nefia.services.unit_journal import TOO_LONG, lines_of


def line(node: str, term: int | None, minute: int) -> LogEntry:
    return LogEntry(node, "line", term, f"2027-01-04T12:{minute:02}:00.000000Z", "")


def test_tenures_are_in_the_order_of_their_terms_whatever_the_clocks_say():
    ahead = [line("a", term=1, minute=30), line("a", term=3, minute=32)]
    behind = [line("b", term=2, minute=1), line("b", term=4, minute=3)]
    assert [each.term for each in in_order([ahead, behind])] == [1, 2, 3, 4]


def test_a_line_from_before_a_reboot_goes_by_the_clock():
    rebooted = [line("a", term=None, minute=5)]
    other = [line("b", term=1, minute=1), line("b", term=3, minute=9)]
    assert [each.term for each in in_order([rebooted, other])] == [1, None, 3]


def test_the_journals_lines_are_masked_and_stay_text():
    messages = ["key Zq7Xw9Kp", [*b"\x1b[2J\x1b[31mZq7X\x1b[0mw9Kp\xff"], None, "two\nlines", ""]
    records = "".join(
        json.dumps({"__CURSOR": f"s={n}", "__REALTIME_TIMESTAMP": "1000000", "MESSAGE": it}) + "\n"
        for n, it in enumerate(messages)
    )
    lines, cursor = lines_of(records, Mask([("KEY", "Zq7Xw9Kp")]))
    texts = ["key ${KEY}", "\ufffd[2J${KEY}\ufffd", TOO_LONG, "two", "lines", ""]
    assert [each.text for each in lines] == texts
    assert cursor == "s=4"

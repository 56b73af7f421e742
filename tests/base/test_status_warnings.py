from nefia.admin.why import degradations, explain
from nefia.base.status_warnings import add_notices, add_warnings, notices_of, warnings_of
from tests.admin.statuses import peer, status


def test_each_warning_is_listed_once_and_all_are_joined():
    shown = {}
    add_warnings(shown, "", None)
    assert shown == {}
    add_warnings(shown, "disk full; free some", "clock")
    add_warnings(shown, "clock", "drift")
    assert warnings_of(shown) == ["disk full; free some", "clock", "drift"]
    assert shown["warning"] == "disk full; free some; clock; drift"


def test_an_older_node_sends_one_line():
    assert warnings_of({"warning": "a; b"}) == ["a; b"]


def test_each_warning_is_a_reason_of_its_own():
    shown = status([peer("node-2"), peer("node-3")])
    add_warnings(shown, "one", "two")
    assert degradations(shown, [])[-2:] == ["one", "two"]


def test_a_notice_is_explained_but_is_no_degradation():
    shown = status([peer("node-2"), peer("node-3")])
    add_notices(shown, "one", "")
    add_notices(shown, "one", "two")
    assert explain(shown)[-2:] == ["Notice: one.", "Notice: two."]
    assert degradations(shown) == []


def test_the_note_of_an_older_node_is_a_notice():
    assert notices_of({"note": "a; b"}) == ["a; b"]

"""The store's model on histories that are legal and some that are not, and a few whole seeds."""

from collections import Counter

import pytest

from tests.simulation.history import Operation, pending_from
from tests.simulation.kv import simulate
from tests.simulation.kv_model import SERVICE_START, KvModel, repeated_versions
from tests.simulation.linearizability import Linearizable, Violation, check

pytestmark = pytest.mark.slow


def at(second, op, args, answer):
    """Return an operation that takes half a second. A text as `answer` is an error's code."""
    result = {"error": answer} if isinstance(answer, str) else answer
    return Operation("c", op, {"key": "k"} | args, second, result, second + 0.5)


def put(second, value, answer, **args):
    result = answer if isinstance(answer, str) else {"version": answer}
    return at(second, "kv_put", {"value": value} | args, result)


def get(second, value, version):
    return at(second, "kv_get", {}, {"value": value, "version": version})


def missing(second):
    return at(second, "kv_get", {}, "not_found")


def delete(second, **args):
    return at(second, "kv_delete", args, {"version": 1})


def start(second, term):
    return at(second, SERVICE_START, {"term": term}, {})


LEGAL = {
    "compare and set": [put(0, "a", 1, if_version=0), put(1, "b", 4, if_version=1), get(2, "b", 4)],
    "a put without an answer lands late": [
        pending_from(put(0, "a", 1)),
        missing(1),
        get(2, "a", 1),
    ],
    "an unseen put causes a conflict": [
        pending_from(put(0, "a", 1)),
        put(1, "b", "conflict", if_version=0),
    ],
    "a retry is confirmed in the next term": [
        pending_from(put(0, "a", 1, term=1, request_id="r")),
        start(1, term=2),
        put(2, "a", 1, term=1, request_id="r"),
    ],
    "a straggler is refused": [start(0, term=2), put(1, "a", "lease_lost", term=1), missing(2)],
}
ILLEGAL = {
    "a lost put": [put(0, "a", 1), missing(1)],
    "a stale read": [put(0, "a", 1), put(1, "b", 2), get(2, "a", 1)],
    "a lost delete": [put(0, "a", 1), delete(1), get(2, "a", 1)],
    "two winners": [put(0, "a", 1, if_version=0), put(0, "b", 2, if_version=0)],
    "a conflict without cause": [put(0, "a", 1), put(1, "b", "conflict", if_version=1)],
    "a version after a delete": [put(0, "a", 1), delete(1), put(2, "b", 1)],
    "a retry applied again": [
        put(0, "a", 1, request_id="r"),
        delete(1),
        put(2, "a", 1, request_id="r"),
        get(3, "a", 1),
    ],
    "a straggler's put": [start(0, term=2), put(1, "a", 1, term=1)],
    "a straggler's delete": [put(0, "a", 1, term=2), delete(1, term=1)],
    "a straggler's conflict": [start(0, term=2), put(1, "a", "conflict", term=1, if_version=7)],
    "a term that comes back": [put(0, "a", "lease_lost", term=1), put(1, "b", 1, term=1)],
}


@pytest.mark.parametrize("name", LEGAL)
def test_a_legal_history_passes(name):
    assert isinstance(check(KvModel(), LEGAL[name]), Linearizable)


@pytest.mark.parametrize("name", ILLEGAL)
def test_an_illegal_history_is_a_violation(name):
    assert isinstance(check(KvModel(), ILLEGAL[name]), Violation)


def test_a_value_has_one_version_and_a_version_one_value():
    assert repeated_versions([put(0, "a", 1), get(1, "a", 1), put(2, "b", 2)]) == []
    assert repeated_versions([put(0, "a", 1), get(1, "a", 2)]) == [("a", 2)]
    assert repeated_versions([put(0, "a", 1), put(1, "b", 1)]) == [("b", 1)]


@pytest.mark.release
def test_the_store_is_linearizable_through_faults():
    counts = Counter()
    for seed in range(6):
        report = simulate(seed, 20.0)
        assert not report.violation, f"seed {seed}: {report.violation}"
        counts += report.counts
    # Clients whose writes all failed, or never met an old term, would pass trivially.
    assert not counts["histories left undecided"]
    assert counts["operations of unknown outcome"] > 0
    for action in ("kv_put", "kv_put with a version", "kv_delete", "kv_get"):
        assert counts[f"{action}: ok"] > 0
    assert counts["kv_put with a version: conflict"] > 0
    assert counts["kv_put: lease_lost"] > 0
    for fault in ("clients forked", "attempts delayed", "writes duplicated", "nodes upgraded"):
        assert counts[fault] > 0, fault
    assert counts["writes repeated under their id"] > 0

"""The moves around a holder's absence are no news of their own."""

import pytest

from nefia.alerts.news import HOLDER_MS, Outage, awaits_holder, belongs_to_outage
from nefia.api.history import ConditionBegan, ConditionEnded, Failover
from nefia.api.remarks import causes
from nefia.api.remarks.data import DataElsewhere
from nefia.api.remarks.faults import MemberUnreachable
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.state.cluster.events import encode_detail
from nefia.state.records import Event

DEATH = Failover("n1", "n2", (causes.NoHeartbeat(),), 61_000, down=("db",))
DRAIN = Failover("n1", "n2", (causes.BySwitchover(causes.IsDrained()),), 61_000, down=("db",))
RETURN = Failover("n2", "n1", (causes.BySwitchover(causes.HoldsData("n1")),), 300_000)
SLOW_SWITCHOVER = Failover("n1", "n2", (causes.BySwitchover(causes.Requested()),), 90_000)


def line(what, node_id=""):
    detail = encode_detail(what, LEVEL_OF_0_12)
    place = {"number": 1, "index": 1, "term": 1, "time_ms": 0, "utc_ms": 0}
    return Event(kind=what.stored_kind, node_id=node_id, detail=detail, reason="", **place)


def is_back(node_id):
    return line(ConditionEnded(MemberUnreachable(node_id).coded(), (node_id,), True), node_id)


@pytest.mark.parametrize(
    ("move", "outage", "is_news"),
    [
        (DEATH, Outage.TOLD, False),
        (DEATH, Outage.UNTOLD, True),
        (DEATH, Outage.OVER, True),
        (DRAIN, Outage.UNTOLD, False),
        (DRAIN, Outage.NONE, True),
        (RETURN, Outage.TOLD, True),
        (RETURN, Outage.OVER, True),
        (RETURN, Outage.UNTOLD, False),
        (RETURN, Outage.NONE, False),
        (SLOW_SWITCHOVER, Outage.NONE, True),
    ],
)
def test_a_move_is_news_unless_the_outage_says_it_all(move, outage, is_news):
    assert belongs_to_outage(line(move), outage) != is_news


def test_only_the_holders_return_waits_for_its_services_and_not_for_ever():
    waiting = line(ConditionBegan(DataElsewhere("db", "n1").coded(), ("db",)))
    assert awaits_holder([is_back("n1")], [waiting], now_ms=HOLDER_MS - 1)
    assert not awaits_holder([is_back("n1")], [waiting], now_ms=HOLDER_MS)
    assert not awaits_holder([is_back("n1")], [], now_ms=0)
    assert not awaits_holder([is_back("n3")], [waiting], now_ms=0)
    assert not awaits_holder([is_back("n1"), line(DEATH)], [waiting], now_ms=0)

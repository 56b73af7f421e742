"""The verdict: who is affected, which conditions it has, and what comes first."""

import pytest
from msgspec.structs import replace

from nefia.api.conditions import Condition
from nefia.api.remarks import Coded
from nefia.api.remarks.answers import NetworkSilent
from nefia.api.remarks.faults import MemberUnreachable, ServiceDown, ServiceMissing
from nefia.api.remarks.fencing import FencingFailed
from nefia.api.remarks.gateways import GatewayBlocked, GatewayWithoutNat
from nefia.api.remarks.node import DisksStalled, MemberNotFenced
from nefia.api.remarks.ports import PortDiverted
from nefia.api.remarks.roles import RoleContested
from nefia.api.remarks.units import UnitNotReloaded
from nefia.diagnosis.verdict import verdict_of
from nefia.diagnosis.why import STEP, degradations
from tests.diagnosis.statuses import (
    BOTH,
    FAILED,
    NONE,
    NOTICE,
    RUNNING,
    WARNING,
    failed,
    gone,
    ignoring,
    peer,
    status,
)
from tests.node.conditions import DECLARED, example

FOLLOWER = status(BOTH, services=[failed(state="stopped", error=None)])
"""node-1, which follows node-2."""


def recorded(remark, node_id=""):
    return Condition.of(remark.coded(), node_id, "NOON")


def listed(verdict):
    return [(each.code, each.node_id, each.is_seen_here) for each in verdict.conditions]


def test_notices_and_ignored_warnings_are_no_problem():
    verdict = verdict_of(ignoring(status(BOTH, WARNING, NOTICE), WARNING))
    assert verdict.is_ok
    assert verdict.next_step == ""
    assert [each.level for each in verdict.conditions] == ["notice", "ignored"]


def test_the_full_disk_of_another_member():
    verdict = verdict_of(FOLLOWER, [RUNNING], [recorded(WARNING, "node-3")])
    assert not verdict.is_ok
    assert verdict.affected == "nobody"
    assert verdict.next_step == f"What to do about low_disk on node-3: {WARNING.plain_remedy()}"


@pytest.mark.parametrize(
    ("condition", "affected", "summary"),
    [
        (recorded(GatewayWithoutNat("wg0", ""), "node-2"), "clients", "Clients of wg0 are"),
        (recorded(GatewayWithoutNat("wg0", ""), "node-3"), "nobody", "No client is"),
        (recorded(NetworkSilent("wg0", "10.1.0.0/24", "")), "clients", "Some clients of wg0 are"),
        (recorded(RoleContested("db", ("a", "b"), "a")), "unknown", "Clients of db may be"),
        (recorded(DisksStalled(("node-2",), True)), "clients", "Some clients are affected"),
        (recorded(DisksStalled(("node-3",), False)), "nobody", "No client is"),
        (recorded(replace(example(PortDiverted), protocol="UDP")), "clients", "Clients of n1"),
    ],
    ids=lambda each: getattr(each, "code", ""),
)
def test_who_is_affected(condition, affected, summary):
    verdict = verdict_of(FOLLOWER, [RUNNING], [condition])
    assert verdict.affected == affected
    assert verdict.summary.startswith(summary)
    assert verdict.explanation[0].text == verdict.summary


@pytest.mark.parametrize(
    ("code", "level"),
    [
        ("tunnel_dns_group_closed", "notice"),
        ("tunnel_hosts_silent", "notice"),
        ("access_group_lost", "warning"),
        ("tunnel_dns_denied", "ignored"),
    ],
)
@pytest.mark.parametrize("others", [[], [recorded(WARNING, "node-3")]], ids=["alone", "low disk"])
def test_the_summary_admits_what_a_condition_says_of_clients(code, level, others):
    condition = replace(recorded(example(DECLARED[code], "wg0")), level=level)
    verdict = verdict_of(FOLLOWER, [RUNNING], [condition, *others])
    assert verdict.affected == "clients"
    assert verdict.summary == "Some clients of wg0 are affected."
    assert verdict.explanation[0].text == verdict.summary
    assert verdict.is_ok == (level != "warning" and not others)


def test_a_service_that_is_only_moving_is_no_fault_but_affects_its_clients():
    verdict = verdict_of(FOLLOWER, [failed(state="stopped", error=None, failures=0, since_ms=0)])
    assert (verdict.is_ok, verdict.affected) == (True, "clients")
    assert verdict.summary == "Clients of vpn are affected until the leader has started it."
    assert verdict.explanation[0].text == verdict.summary


def test_a_worker_that_finishes_its_jobs_affects_nobody():
    worker = failed(state="stopping", error=None, failures=0, since_ms=5000, awaits_jobs=True)
    verdict = verdict_of(FOLLOWER, [worker])
    assert [each.code for each in verdict.conditions] == ["worker_awaits_jobs"]
    assert verdict.affected == "nobody"


def test_a_notice_of_a_suspected_outage_is_no_problem_but_is_not_denied():
    silent = recorded(example(DECLARED["tunnel_remote_devices_silent"], "wg0"))
    verdict = verdict_of(FOLLOWER, [RUNNING], [silent])
    assert verdict.is_ok
    assert verdict.affected == "unknown"
    assert verdict.summary == "Clients of wg0 may be affected."


def test_a_stopped_service_is_no_fault_but_affects_its_clients():
    verdict = verdict_of(FOLLOWER, [failed(state="stopped", wanted=False)])
    assert verdict.is_ok
    assert verdict.affected == "clients"
    assert verdict.summary.startswith("An operator has stopped vpn")
    assert verdict.explanation[0].text == verdict.summary


def test_a_silent_leader_is_no_all_clear():
    verdict = verdict_of(FOLLOWER, leader_services=None)
    assert (verdict.is_ok, verdict.affected) == (False, "unknown")


def test_without_a_majority_the_next_step_is_to_restore_it():
    verdict = verdict_of(status([gone("node-2"), gone("node-3")], WARNING, **NONE))
    assert verdict.conditions[0].code == "no_leader"
    assert verdict.next_step.startswith("Start the daemons that are down")
    assert [each.text for each in verdict.explanation].count(verdict.next_step) == 1


def test_what_this_node_sees_too_is_listed_once_with_its_beginning():
    shown = status([peer("node-2"), gone("node-3")], WARNING)
    history = [recorded(MemberUnreachable("node-3"), "node-3"), recorded(WARNING, "node-3")]
    verdict = verdict_of(shown, [], history)
    assert listed(verdict) == [
        ("member_unreachable", "node-3", True),
        ("low_disk", "node-1", True),
        ("low_disk", "node-3", False),
    ]
    assert [each.since for each in verdict.conditions] == ["NOON", "", "NOON"]


@pytest.mark.parametrize(
    "over",
    [
        replace(recorded(WARNING, "node-3"), is_gone=True),
        recorded(WARNING, "node-1"),
        recorded(ServiceDown("vpn", "waiting", "node-2")),
    ],
    ids=["the leader knows", "this node knows", "the service runs"],
)
def test_a_recorded_condition_that_is_over_is_left_out(over):
    assert verdict_of(FOLLOWER, [RUNNING], [over]).conditions == []


@pytest.mark.parametrize("kind", [ServiceDown, ServiceMissing])
def test_a_recorded_outage_ends_when_an_operator_stops_that_service(kind):
    outage = recorded(example(kind, "vpn"))

    def verdict(*services):
        return verdict_of(FOLLOWER, list(services), [outage])

    stopped = failed(state="stopped", error=None, failures=0, since_ms=0, wanted=False)
    assert verdict(stopped).conditions == []
    assert verdict(stopped).is_ok
    assert not verdict(replace(stopped, wanted=True)).is_ok
    assert not verdict(replace(stopped, name="another")).is_ok


def test_a_removed_node_knows_nothing_of_the_cluster():
    removed = status([gone("node-2")], **NONE, state="Removed")
    verdict = verdict_of(removed, None, [recorded(WARNING, "node-3")])
    assert listed(verdict) == [("not_a_voter", "node-1", True)]
    assert verdict.affected == "unknown"
    assert verdict.next_step.startswith("Stop its daemon.")


def test_an_outage_comes_first():
    verdict = verdict_of(status([peer("node-2"), gone("node-3")]), [FAILED])
    assert verdict.next_step.startswith("What to do about service_down: ")


def test_a_cause_comes_before_its_consequence():
    history = [recorded(MemberNotFenced("node-3")), recorded(example(FencingFailed), "node-3")]
    assert "fencing_failed on node-3" in verdict_of(FOLLOWER, [RUNNING], history).next_step


def test_a_fault_that_only_a_later_daemon_knows_fails_the_check():
    shown = status(BOTH, faults=[Coded("of_a_later_version", "fault", "the roof leaks")])
    assert degradations(shown) == ["the roof leaks"]
    assert "The roof leaks." in [each.text for each in verdict_of(shown).explanation]


@pytest.mark.parametrize("code", [code for code, kind in DECLARED.items() if kind.alerts])
def test_why_gives_the_fact_and_the_step_once_each(code):
    remark = example(DECLARED[code])
    verdict = verdict_of(FOLLOWER, [RUNNING], [recorded(remark, "node-2")])
    said = " ".join(each.text for each in verdict.explanation)
    assert said.count(remark.fact().removesuffix(".") + ".") == 1
    assert said.count(remark.plain_remedy()) == 1
    assert str(remark) == remark.fact() or str(remark) not in said
    assert verdict.next_step.endswith(remark.plain_remedy())


def test_each_cause_gets_its_own_step_and_a_consequence_none():
    history = [
        recorded(MemberNotFenced("node-3")),
        recorded(example(FencingFailed), "node-3"),
        recorded(UnitNotReloaded("a.service"), "node-2"),
        recorded(UnitNotReloaded("a.service"), "node-3"),
        recorded(UnitNotReloaded("b.service"), "node-3"),
    ]
    explanation = verdict_of(FOLLOWER, [RUNNING], history).explanation
    fencing, first, second = (each.text for each in explanation if each.level == STEP)
    assert "fencing_failed on node-3:" in fencing
    assert "on node-2, node-3: See journalctl -u a.service" in first
    assert "on node-3: See journalctl -u b.service" in second


def test_a_condition_that_0_10_0_has_recorded_gets_todays_step():
    remark = UnitNotReloaded("a.service")
    old = replace(
        recorded(remark, "node-2"),
        message=f"{remark.fact()}; see its journal",
        remedy="Read `journalctl -u UNIT` on that node.",
    )
    verdict = verdict_of(FOLLOWER, [RUNNING], [old])
    assert "journalctl -u a.service" in verdict.next_step
    assert "journalctl -u a.service" in verdict.conditions[0].remedy
    assert not any("see its journal" in each.text for each in verdict.explanation)


def test_a_standby_shows_the_command_that_opens_the_leaders_firewall():
    blocked = GatewayBlocked("vpn", "the chain inet own forward", "nft insert", "")
    verdict = verdict_of(FOLLOWER, [RUNNING], [recorded(blocked, "node-2")])
    assert verdict.summary == "Clients of vpn are affected."
    assert verdict.explanation[-1].text.endswith("save that with your rules: nft insert")

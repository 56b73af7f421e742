"""What `status` prints to stderr: who is affected, and each cause once with one action."""

import pytest
from msgspec.structs import replace

from nefia.api.conditions import Condition, concerned_node
from nefia.api.folding import folded
from nefia.api.remarks import causes
from nefia.api.remarks.answers import NameServerSilent, NetworkSilent
from nefia.api.remarks.daemon import CaKeyMissing, CertificateExpired
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit, ServiceDown
from nefia.api.remarks.fencing import FencingFailed
from nefia.api.remarks.forwarding import ForwardingUnfiltered
from nefia.api.remarks.net import OwnAddressMissing, RaftPortUnreachable
from nefia.api.remarks.node import (
    CpuStarved,
    DisksStalled,
    MemberNotFenced,
    NoStandbyReady,
    PendingWarning,
    StandbyNotReady,
)
from nefia.api.remarks.tunnels import TunnelNeedsRestart
from nefia.diagnosis.brief import brief
from nefia.diagnosis.verdict import verdict_of
from tests.diagnosis.statuses import BOTH, NONE, WARNING, failed, gone, peer, status
from tests.node.conditions import DECLARED, example

TOO_FEW = causes.TooFewVotes("node-1", 1, 2, ())
NO_STANDBY = NoStandbyReady({"node-2": TOO_FEW, "node-3": causes.NotAnswering()})


def recorded(remark, reporter="node-1"):
    coded = remark.coded()
    return Condition.of(coded, concerned_node(coded, reporter), "NOON")


def lines(shown, *history):
    return [*brief(verdict_of(shown, [], history), shown)]


def folds(*conditions):
    """Return the codes of each fold's causes, and those of its consequences."""
    return [
        ([it.code for it in fold.causes], [it.code for it in fold.consequences])
        for fold in folded(conditions)
    ]


def test_a_healthy_cluster_is_one_line():
    assert lines(status(BOTH)) == [
        "verdict: The cluster is healthy, and no client is known to be affected."
    ]


def test_a_dead_member_is_one_cause_with_one_action():
    links = [peer("node-2"), gone("node-3")]
    shown = status(links, NO_STANDBY, CaKeyMissing("key.pem"), service_tolerance=0)
    verdict, fault, action, *codes, pointer = lines(shown)
    assert verdict == "verdict: No client is known to be affected. No further failover is possible."
    assert fault.startswith("fault: node-3 (10.99.0.3:9700) has been unreachable for ")
    assert action == "  Check that node-3 has power and network, and run nefia why there."
    assert codes == [
        "  code: member_unreachable",
        "  code: no_standby_ready (consequence; needs no action)",
        "  code: ca_key_missing (consequence; needs no action)",
    ]
    assert pointer == "For more, run nefia why."
    details = verdict_of(shown, []).explanation
    marked = [each.code for each in details if each.text.startswith("As a result: ")]
    assert marked == ["no_standby_ready", "ca_key_missing"]


def test_conditions_of_one_code_are_one_line_with_all_names_and_figures():
    other = replace(WARNING, free_bytes=2**28)
    history = recorded(WARNING, "node-2"), recorded(other, "node-3")
    [line] = [each for each in lines(status(BOTH, WARNING), *history) if "warning" in each]
    assert line.startswith(f"warning: node-1, node-2: {WARNING.fact()}; node-3: the disk")
    assert "only 0.2 of 16.0 GiB" in line
    assert line.endswith("(recorded NOON)")


def test_the_fault_of_one_member_does_not_hide_that_of_another():
    starved = recorded(CpuStarved("node-2", 300))
    assert len(folds(starved, recorded(MemberUnreachable("node-3")))) == 2
    expired = recorded(example(CertificateExpired), "node-2")
    assert len(folds(expired, recorded(MemberUnreachable("node-3")))) == 2


def test_an_earlier_warning_does_not_hide_that_its_member_is_down():
    down = recorded(MemberUnreachable("node-2"))
    own = [kind for kind in DECLARED.values() if kind.scope == "node"]
    for remark in (CpuStarved("node-2", 300), *map(example, own)):
        causes = [fold.causes for fold in folded([recorded(remark, "node-2"), down])]
        assert [down] in causes, remark


def test_what_is_wrong_here_does_not_hide_another_member():
    kinds = FencingFailed, CertificateExpired
    here = [replace(recorded(example(each)), is_seen_here=True) for each in kinds]
    others = recorded(MemberNotFenced("node-3")), recorded(MemberUnreachable("node-2"))
    assert len(folds(*here, *others)) == 4


def test_what_cuts_this_node_off_explains_why_it_reaches_nobody():
    shown = status([gone("node-2"), gone("node-3")], example(CertificateExpired), **NONE)
    [fold] = folded(verdict_of(shown).conditions)
    assert [each.code for each in fold.causes] == ["certificate_expired"]


def test_one_service_does_not_hide_another():
    network = recorded(NetworkSilent("wg0", "10.1.0.0/24", ""))
    assert len(folds(network, recorded(NameServerSilent("wg0", "10.1.0.53", "")))) == 1
    assert len(folds(network, recorded(NameServerSilent("wg1", "10.1.0.53", "")))) == 2


def test_a_dead_member_that_never_had_the_ca_key_does_not_hide_its_loss():
    lost = recorded(CaKeyMissing("key.pem", last_holder="node-2"))
    assert len(folds(recorded(MemberUnreachable("node-3")), lost)) == 2


def test_causes_that_need_different_steps_get_one_each():
    history = [recorded(TunnelNeedsRestart(each), "node-2") for each in ("wg0", "wg1")]
    first, second = lines(status(BOTH), *history)[2:4]
    assert "nefia service restart wg0" in first
    assert "nefia service restart wg1" in second


def test_the_cause_with_the_better_action_heads_the_fold():
    unfit = recorded(NodeUnfit("node-2", causes.DiskStalled().coded()))
    stalled = recorded(DisksStalled(("node-2",), changes_fail=False))
    assert folds(unfit, stalled, recorded(NO_STANDBY)) == [
        (["disks_stalled"], ["node_unfit", "no_standby_ready"])
    ]


def test_the_notices_of_the_first_seconds_fold_too():
    dead = recorded(MemberUnreachable("node-3"))
    pending = recorded(PendingWarning(NO_STANDBY.coded()))
    unready = recorded(StandbyNotReady("node-2", TOO_FEW))
    assert len(folds(dead, pending, unready)) == 1


def test_an_ignored_warning_hides_nothing():
    ignored = replace(recorded(CpuStarved("node-2", 300)), level="ignored")
    assert len(folds(ignored, recorded(NodeUnfit("node-2", causes.DiskStalled().coded())))) == 2


@pytest.mark.release
def test_no_pair_of_conditions_loses_a_code():
    related = [it for it in DECLARED.values() if it.explains or it.follows_from]
    for kind in related:
        for code in (*kind.explains, *kind.follows_from):
            pair = [recorded(example(each), "n1") for each in (kind, DECLARED[code])]
            found = [code for fold in folds(*pair) for part in fold for code in part]
            assert sorted(found) == sorted(each.code for each in pair)


def test_a_node_that_is_cut_off_names_its_own_side():
    closed = RaftPortUnreachable("node-1", ("node-2", "node-3"), 9700)
    for fault, action in ((closed, "Open port 9700"), (OwnAddressMissing("node-1", "ip"), "Give")):
        shown = status(BOTH, **NONE, faults=[fault.coded()])
        verdict, cause, step, *codes, _ = lines(shown)
        assert verdict.startswith("verdict: node-1 is cut off, so only another node can tell")
        assert cause == f"fault: {fault.fact()}"
        assert step.startswith(f"  {action}")
        assert codes == [
            f"  code: {fault.code()}",
            "  code: no_leader (consequence; needs no action)",
        ]
        assert "pre-vote" not in str(verdict_of(shown).explanation)


def test_a_node_that_hears_nobody_looks_at_itself_first():
    silent = [replace(gone(each), error="no route to host") for each in ("node-2", "node-3")]
    assert "Check the network and the firewall of node-1" in lines(status(silent, **NONE))[2]
    refused = [replace(each, error="10.99.0.2:9700: nothing listens there") for each in silent]
    assert "Start the daemons that are down" in lines(status(refused, **NONE))[2]


def test_a_notice_about_this_machine_is_only_its_title_beside_a_problem():
    notice = ForwardingUnfiltered(4)
    assert lines(status([peer("node-2"), gone("node-3")], notice))[-3:-1] == [
        "notice: neighbours can route IPv4 through this machine",
        "  code: forwarding_unfiltered",
    ]
    assert f"  {notice.first_step()}" in lines(status(BOTH, notice))


def leading(**service):
    return status(BOTH, state="Leader", leader_id="node-1", services=[failed(**service)])


def said_of(code, shown, *history):
    said = lines(shown, *history)
    at = said.index(f"  code: {code}")
    return said[at - 2 : at]


def test_a_start_is_no_fault_until_it_fails_or_takes_too_long():
    starting = leading(state="starting", error=None, waits_for="shop-web-1 is unhealthy")
    assert said_of("service_down", starting) == [
        "pending: service vpn is down (starting on node-1): shop-web-1 is unhealthy",
        "  If it does not run soon, read its output with nefia service logs vpn.",
    ]
    overdue = recorded(ServiceDown("vpn", "starting", "node-1"))
    assert said_of("service_down", starting, overdue)[0].startswith("fault: ")
    fact, action = said_of("service_down", leading(state="starting", error="it has crashed"))
    assert fact.startswith("fault: ")
    assert action.endswith("and repair the cause.")

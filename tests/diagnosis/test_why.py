"""The sentences of `nefia.diagnosis.why`, for each state that a node can be in."""

import pytest
from msgspec.structs import replace

from nefia.api.eligibility import Fitness
from nefia.api.remarks import causes
from nefia.api.status import Election, Healing, Status
from nefia.diagnosis.why import Sentence, degradations, explain, explanation
from tests.diagnosis.statuses import (
    BOTH,
    FAILED,
    LEADING,
    NONE,
    NOTICE,
    RUNNING,
    WARNING,
    because,
    failed,
    gone,
    ignoring,
    peer,
    status,
)


def election(kind: str, granted: str, refused: str, silent: str) -> Election:
    return Election(kind, granted.split(), refused.split(), silent.split())


GAP = Healing(first=31, last=40)
AMNESIA = Healing(first=31, last=None)
HAS_A_GAP = (
    "The log of node-1 is corrupt: entries 31 to 40 are lost. It votes, and can lead once it has "
    "fetched them from another node."
)
HAS_AMNESIA = (
    "The log of node-1 is corrupt, and it has lost the record of its votes and acknowledgements. "
    "It does not count toward a majority until the other voters have committed a new entry and it"
    " has stored that entry."
)
HANGS = "disk of node-1 hangs, or CPU time is too short there: a write has been pending for"
IRREPARABLE = (
    "Too few other nodes exist to repair it, so stop the daemons, delete nothing, and see what is "
    "lost with nefia cluster recover --plan. If you accept that, run it without --plan. If nothing "
    "is left, run nefia restore with a backup."
)
NO_OLD_DATA = (
    "If this machine was reverted to a snapshot or restored from an image, never add it with its "
    "old data directory: acknowledged changes could be lost."
)

CASES: dict[str, tuple[Status, list[str]]] = {
    "a follower that could take over": (
        status(BOTH),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is a follower and can take over. It reaches 3 of 3 voters, including itself.",
        ],
    ),
    "a follower that sees a voter missing": (
        status([peer("node-2"), gone("node-3")]),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is a follower, but cannot take over if the leader fails now. It reaches 2 of 3 "
            "voters, including itself.",
            "node-3 (10.99.0.3:9700) has been unreachable for 2m5s: nothing listens there.",
        ],
    ),
    "a follower of two voters": (
        status([peer("node-2")], voters=["node-1", "node-2"]),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is a follower, but cannot take over if the leader fails. With two voters, the "
            "cluster and its services stop if either stops. Add a third, which may be a witness.",
        ],
    ),
    "a learner": (
        status(BOTH, voters=["node-2", "node-3"], learners=["node-1"], state="Learner"),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is a learner: it receives the log, but cannot vote or lead yet.",
        ],
    ),
    "a witness": (
        status(BOTH, may_lead=False),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is a witness (may_lead: false): it votes, but never runs the services.",
        ],
    ),
    "a witness that leads": (
        status([gone("node-2"), gone("node-3")], **LEADING, may_lead=False, failure_tolerance=0),
        [
            "node-1 is the leader.",
            "It is a witness (may_lead: false), so it runs no services. It transfers leadership "
            "as soon as another node can lead.",
            "node-2 (10.99.0.2:9700) has been unreachable for 2m5s: nothing listens there.",
            "node-3 (10.99.0.3:9700) has been unreachable for 2m5s: nothing listens there.",
            "If another voter fails, the cluster stops.",
        ],
    ),
    "a follower that lags in applying": (
        status(BOTH, commit_index=5000),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is lagging: it has 4960 committed entries left to apply.",
        ],
    ),
    "a follower whose disk hangs": (
        status(BOTH, write_out_ms=3200),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            f"The {HANGS} 3.2s. It can neither vote nor lead.",
        ],
    ),
    "no majority in reach": (
        status([gone("node-2"), gone("node-3", error="", said_goodbye=True)], **NONE),
        [
            "node-1 has had no leader for 12s.",
            "node-1 reaches only 1 of 3 voters (node-1), and an election needs 2.",
            "node-2 (10.99.0.2:9700) has been unreachable for 2m5s: nothing listens there.",
            "node-3 (10.99.0.3:9700) has been unreachable for 2m5s: its daemon was stopped.",
            "Start the daemons that are down, or fix the network between the nodes. The cluster "
            "then recovers by itself. If the nodes have new addresses, correct advertise_addr and "
            "peers on each node, and restart it. If a majority is permanently lost, see nefia "
            "cluster recover.",
        ],
    ),
    "a majority that has gone on without it": (
        status([gone("node-2", parted=True, error="of another lineage"), gone("node-3")], **NONE),
        [
            "node-1 has had no leader for 12s.",
            "node-1 reaches only 1 of 3 voters (node-1), and an election needs 2.",
            "node-2 (10.99.0.2:9700) has been unreachable for 2m5s: of another lineage.",
            "node-3 (10.99.0.3:9700) has been unreachable for 2m5s: nothing listens there.",
            "nefia cluster recover has separated node-1 from node-2, so do not run it again. On a "
            "node that the recovery left out, stop the daemon, empty the data directory, start the "
            "daemon, and add the node on the leader. On a surviving node, run the nefia cluster "
            "recover --follow command that the recovery printed.",
        ],
    ),
    "votes missing": (
        status(
            [peer("node-2"), gone("node-3")],
            **NONE,
            election=election("pre-vote", "node-1", "", "node-2 node-3"),
        ),
        [
            "node-1 has had no leader for 12s.",
            "node-3 (10.99.0.3:9700) has been unreachable for 2m5s: nothing listens there.",
            "It has 1 of the 2 pre-votes that it needs (granted: node-1; refused: none; no "
            "answer: node-2, node-3).",
        ],
    ),
    "votes refused, as to a node whose log lags": (
        status(
            BOTH,
            **NONE | {"last_contact_ms": None},
            state="Candidate",
            election=election("vote", "node-1", "node-2 node-3", ""),
        ),
        [
            "node-1 has had no leader since it started.",
            "It has 1 of the 2 votes that it needs (granted: node-1; refused: node-2, node-3; no "
            "answer: none).",
            "A voter refuses if it still hears a leader, has voted for another node in this term,"
            " or has entries that node-1 lacks. Run nefia why on node-2, node-3.",
        ],
    ),
    "an election that is about to begin": (
        status(BOTH, **NONE | {"last_contact_ms": 800}),
        [
            "node-1 has had no leader for 800ms.",
            "It reaches a majority, so an election should start within 1s.",
        ],
    ),
    "no leader, and a hung disk": (
        status(BOTH, **NONE, write_out_ms=61_000),
        [
            "node-1 has had no leader for 12s.",
            f"The {HANGS} 1m1s. It can neither vote nor lead.",
        ],
    ),
    "the leader": (
        status([peer("node-2", heard_ms=40), peer("node-3", heard_ms=35)], **LEADING),
        [
            "node-1 is the leader.",
            "The cluster survives the failure of 1 voter.",
        ],
    ),
    "the leader, with one that is connected and silent": (
        status(
            [peer("node-2", heard_ms=40), peer("node-3", heard_ms=9_800)],
            **LEADING,
            failure_tolerance=0,
        ),
        [
            "node-1 is the leader.",
            "node-3 (10.99.0.3:9700) is connected, but has not answered for 9.8s.",
            "If another voter fails, the cluster stops.",
        ],
    ),
    "a leader that a majority has left": (
        status(
            [gone("node-2"), peer("node-3")],
            **LEADING | {"lease_left_ms": -20},
            failure_tolerance=-1,
        ),
        [
            "node-1 is the leader, but its lease has expired, so it must not run the services.",
            "node-2 (10.99.0.2:9700) has been unreachable for 2m5s: nothing listens there.",
            "node-3 (10.99.0.3:9700) is connected, but has not answered yet.",
            "It does not reach a majority, so it accepts no changes and will step down.",
        ],
    ),
    "the only voter": (
        status([], **LEADING, voters=["node-1"], quorum=1, failure_tolerance=0),
        [
            "node-1 is the leader.",
            "It is the only voter, so there is no failover.",
        ],
    ),
    "a leader with a hung disk": (
        status(
            [peer("node-2", heard_ms=1), peer("node-3", heard_ms=1)], **LEADING, write_out_ms=1000
        ),
        [
            "node-1 is the leader.",
            f"The {HANGS} 1s.",
            "It keeps the services until other voters show that they could store changes.",
            "The cluster survives the failure of 1 voter.",
        ],
    ),
    "a leader whose service fails": (
        status(
            [peer("node-2", heard_ms=1), peer("node-3", heard_ms=1)],
            **LEADING,
            services=[FAILED, failed(name="hub", state="running", error=None)],
        ),
        [
            "Service vpn is down (waiting on node-1): wg-quick ended with 1.",
            "node-1 is the leader. Service hub is running.",
            "The cluster survives the failure of 1 voter.",
        ],
    ),
    "removed": (
        status(BOTH, state="Removed", **NONE),
        [
            "node-1 was removed from the cluster.",
            "Stop its daemon. To add it again, empty its data directory, start the daemon, and run "
            "nefia cluster add-peer on the leader.",
            NO_OLD_DATA,
        ],
    ),
    "revoked": (
        status(BOTH, state="Removed", **NONE, locked_out=True),
        [
            "node-1 was removed from the cluster.",
            "Stop its daemon: its key is revoked. To rejoin it needs a new key from the node that "
            "has the CA key: run nefia cert issue --node node-1 --replace and then add-peer, or "
            "move its nefia.yaml and *.pem files away and run nefia cluster invite node-1.",
            NO_OLD_DATA,
        ],
    ),
    "drained": (
        status(
            BOTH, fitness=Fitness(fitness="drained", unfit_because="an operator has drained it")
        ),
        [
            "node-2 (10.99.0.2:9700) is the leader.",
            "node-1 is drained: it runs no services until you run nefia cluster resume node-1.",
        ],
    ),
    "waiting, with a hint": (
        status([], state="Uninitialized", **NONE, hint="on node-2, run nefia cluster add-peer x"),
        [
            "node-1 does not belong to a cluster yet.",
            "On node-2, run nefia cluster add-peer x.",
        ],
    ),
}


@pytest.mark.parametrize(
    ("shown", "sentences"),
    [
        (status(BOTH, healing=GAP), [HAS_A_GAP]),
        (status(BOTH, **NONE, healing=GAP), [HAS_A_GAP]),
        (
            status([peer("node-2"), gone("node-3")], **NONE, healing=AMNESIA),
            [HAS_AMNESIA, "The repair may have to wait until node-3 can be reached."],
        ),
        (
            status([peer("node-2")], **NONE, voters=["node-1", "node-2"], healing=AMNESIA),
            [HAS_AMNESIA, IRREPARABLE],
        ),
        (
            status([], **NONE, voters=["node-1"], quorum=1, healing=GAP),
            [HAS_A_GAP, IRREPARABLE],
        ),
        (
            status([], **NONE, voters=[], quorum=0, healing=GAP),
            [
                HAS_A_GAP,
                "The list of members is lost too. The leader will send it without your help.",
            ],
        ),
    ],
)
def test_a_corrupt_log_names_the_nodes_that_can_repair_it(
    shown: Status, sentences: list[str]
) -> None:
    said = explain(shown)
    assert said[said.index(sentences[0]) :][: len(sentences)] == sentences
    assert IRREPARABLE not in said or IRREPARABLE in sentences
    assert "is a learner" not in " ".join(said), "a voter that no longer knows the members is none"


@pytest.mark.parametrize(("shown", "sentences"), CASES.values(), ids=CASES.keys())
def test_explain(shown: Status, sentences: list[str]) -> None:
    assert explain(shown) == sentences


class TestDegradations:
    @pytest.mark.parametrize(
        "shown",
        [
            status(BOTH),
            status(BOTH, write_out_ms=999),
            status([peer("node-2", heard_ms=1), peer("node-3", heard_ms=1)], **LEADING),
            status(
                [peer("node-2", heard_ms=1), peer("node-3", heard_ms=1)],
                **LEADING | {"services": [RUNNING]},
            ),
            status(BOTH, services=[replace(RUNNING, state="stopped")]),
        ],
    )
    def test_all_is_well(self, shown: Status) -> None:
        assert degradations(shown) == []

    @pytest.mark.parametrize(
        ("shown", "found"),
        [
            (status(BOTH, **NONE, healthy=False), ["no leader is known"]),
            (
                status([peer("node-2"), gone("node-3")], healthy=False),
                ["node-3 (10.99.0.3:9700) has been unreachable for 2m5s: nothing listens there"],
            ),
            (status(BOTH, healthy=False), ["not all voters answer"]),
            (
                status(BOTH, state="Learner", voters=["node-2", "node-3"]),
                ["node-1 is not a voter: its state is Learner"],
            ),
            (
                status(BOTH, state="Removed", **NONE, healthy=False),
                ["node-1 is not a voter: its state is Removed"],
            ),
            (
                status(BOTH, write_out_ms=1500),
                [f"the {HANGS} 1.5s"],
            ),
            (status(BOTH, healing=GAP), ["node-1 is repairing its corrupt log"]),
            (
                status(
                    [peer("node-2", heard_ms=1), peer("node-3", heard_ms=1)],
                    **LEADING,
                    healing_members=["node-3"],
                ),
                ["node-3 is repairing its corrupt log"],
            ),
            (
                status(
                    [peer("node-2", heard_ms=1), peer("node-3", heard_ms=1)],
                    **LEADING | {"services": [FAILED]},
                ),
                ["service vpn is down (waiting on node-1): wg-quick ended with 1"],
            ),
        ],
    )
    def test_conditions_that_count_as_degraded(self, shown: Status, found: list[str]) -> None:
        assert degradations(shown) == found


class TestServicesComeFirst:
    DOWN = "ervice vpn is down (waiting on node-2): wg-quick ended with 1"

    def follower(self, **changes):
        standby = replace(RUNNING, state="stopped")
        return status([peer("node-2"), gone("node-3")], services=[standby], **changes)

    def test_on_a_follower_that_has_other_problems_too(self):
        shown = self.follower(warning="the disk is nearly full", healthy=False)
        assert explain(shown, [FAILED])[0] == f"S{self.DOWN}."
        assert degradations(shown, [FAILED])[0] == f"s{self.DOWN}"

    def test_on_a_leader_that_has_other_problems_too(self):
        shown = status([gone("node-2"), gone("node-3")], **LEADING, services=[FAILED])
        assert degradations(shown)[0].startswith("service vpn is down")

    def test_without_a_leader(self):
        assert explain(self.follower(**NONE))[0].startswith("The services may be down: ")

    def test_a_service_that_the_leader_does_not_have(self):
        missing = "ervice vpn is down: leader node-{} does not have it."
        assert explain(self.follower(), [])[0] == "S" + missing.format(2)
        leader = status(BOTH, **LEADING, services_left_out=["vpn"])
        assert explain(leader)[0] == "S" + missing.format(1)

    def test_a_silent_leader_is_not_taken_for_a_healthy_one(self):
        assert "node-2 did not report whether the services are running." in explain(self.follower())

    @pytest.mark.parametrize(
        ("changes", "is_reported"),
        [
            ({"state": "starting", "since_ms": 300}, False),
            ({"state": "starting", "since_ms": 20_000}, True),
            ({"state": "stopped", "since_ms": 20_000}, False),
            ({"state": "stopped", "since_ms": 20_000, "error": "it is drained"}, True),
        ],
    )
    def test_a_follower_raises_no_alarm_during_a_switchover(self, changes, is_reported):
        services = [replace(RUNNING, **changes)]
        assert explain(status(BOTH), services)[0].startswith("Service vpn is down")
        assert bool(degradations(status(BOTH), services)) == is_reported

    def test_all_is_well(self):
        services = [RUNNING, replace(RUNNING, name="web")]
        first = explain(self.follower(), services)[0]
        assert first == "node-2 (10.99.0.2:9700) is the leader. All 2 services are running."
        services[1] = replace(services[1], state="stopped", wanted=False)
        first = explain(self.follower(), services)[0]
        assert first.endswith("Service vpn is running. An operator has stopped web.")


def test_a_node_id_is_never_capitalized():
    shown = status([peer("node-2"), gone("gamma")], voters=["node-1", "node-2", "gamma"])
    assert explain(shown)[-1].startswith("gamma (")


class TestRemarks:
    def test_each_has_its_code_and_warnings_come_first(self):
        shown = status(BOTH, NOTICE, WARNING)
        assert explanation(shown)[-2:] == [
            Sentence(f"Warning: {WARNING.fact()}.", "warning", "low_disk"),
            Sentence(f"Notice: {NOTICE}.", "notice", NOTICE.code()),
        ]
        assert degradations(shown) == [str(WARNING)]

    def test_an_ignored_warning_is_shown_but_is_no_degradation(self):
        shown = ignoring(status(BOTH, WARNING), WARNING)
        assert explanation(shown)[-1] == Sentence(f"Ignored: {WARNING}.", "ignored", "low_disk")
        assert degradations(shown) == []


@pytest.mark.parametrize(
    ("cause", "advice"),
    [
        (causes.FailedRecently(), "It stays the leader as long as its services work."),
        (causes.GaveUpOnService("vpn", 3), "once the service has run here for a while"),
    ],
)
def test_advice_goes_by_the_code_of_the_cause(cause, advice):
    def said(fitness: Fitness) -> str:
        return " ".join(explain(status(BOTH, **LEADING, fitness=fitness)))

    fitness = because("suspect", cause)
    assert advice in said(replace(fitness, unfit_because="in other words"))
    assert advice not in said(because("suspect", causes.ChecksFail(str(cause))))


def test_only_a_follower_is_advised_to_transfer_the_leadership_to_itself():
    fitness = because("suspect", causes.GaveUpOnService("vpn", 3))
    assert "transfer-leader --to node-1" in " ".join(explain(status(BOTH, fitness=fitness)))
    assert "transfer-leader" not in " ".join(explain(status(BOTH, **LEADING, fitness=fitness)))


def test_what_fails_the_check_is_marked_as_a_fault():
    unfit = because("unfit", causes.ChecksFail("eth0 is down"))
    shown = status([peer("node-2"), gone("node-3")], fitness=unfit, write_out_ms=2000)
    levels = [each.level for each in explanation(shown, [FAILED])]
    assert levels == ["fault", "", "fault", "fault", "fault"]
    assert len(degradations(shown, [FAILED])) == 4

"""What a message says, and what it must not."""

from random import Random

import pytest
from attrs import evolve
from msgspec.structs import replace

from nefia.alerts import wording
from nefia.alerts.message import MAX_BODY_CHARACTERS, Message
from nefia.alerts.news import News
from nefia.alerts.phrases import headline_of, sentence_of
from nefia.alerts.situation import Situation
from nefia.api.history import DevicesBack, Failover
from nefia.api.judgement import impact_of
from nefia.api.public import HIDDEN, public_remedy
from nefia.api.remarks import Coded, Impact, causes, kind_of
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.api.remarks.answers import DevicesSilent, NetworkSilent
from nefia.api.remarks.dns import GroupWithoutDns
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit, ServiceDown
from nefia.api.remarks.gateways import GatewayWithoutNat
from nefia.api.remarks.node import LowDisk
from nefia.api.remarks.ports import PortDiverted
from nefia.api.remarks.tunnels import EndpointsUnresolved
from nefia.api.services import ServiceStatus
from nefia.state.cluster.conditions import LocatedCondition
from tests.node.conditions import ALERTING, example, rounds

DEAD = LocatedCondition("node-1", MemberUnreachable("node-1", "10.99.0.1:9700").coded())


def service(kind: str, state: str = "running", error: str = "") -> ServiceStatus:
    return ServiceStatus(
        name=kind, kind=kind, state=state, since_ms=0, term=1, error=error, failures=0
    )


def told(
    *services: ServiceStatus, older: tuple[LocatedCondition, ...] = (), now=None, **news
) -> Message:
    """All open conditions hold, unless `now` changes the situation."""
    conditions = [*older, *news.get("begun", ())]
    situation = Situation(
        cluster="office",
        leader="node-2",
        services=services or [service("wireguard")],
        is_last_majority=DEAD in news.get("begun", ()),
        open=conditions,
        holding={each.key: each for each in conditions},
    )
    return wording.report(evolve(situation, **now or {}), News(utc_ms=0, **news)).inert()


@pytest.mark.parametrize(
    ("cause", "said"),
    [
        (causes.BySwitchover(causes.Requested()), "(switchover);"),
        (causes.BySwitchover(causes.HoldsData("n2")), "(switchover: n2 has the services' data);"),
        (causes.ByResignation(causes.DiskStalled()), f"(resignation: {causes.DiskStalled()});"),
    ],
)
def test_the_reason_for_a_move_has_one_pair_of_brackets(cause, said: str) -> None:
    assert said in told(failovers=[Failover("node-1", "node-2", (cause,), 1100)]).body


def test_a_failover_and_its_dead_machine() -> None:
    failover = Failover("node-1", "node-2", (causes.NoHeartbeat(),), 1100)
    assert told(failovers=[failover], begun=[DEAD]) == Message(
        "office: node-1 is down",
        "Clients are served by node-2. The services moved from node-1 to node-2 (no heartbeat); "
        "they paused for 1.1 s. If another machine fails, the cluster stops.\n\n"
        "node-1 is down, or cut off from node-2. "
        f"{MemberUnreachable('node-1').plain_remedy()} [member_unreachable]\n\n"
        "This was at 1970-01-01T00:00:00Z. For the details, run nefia cluster conditions.",
        "warning",
    )


@pytest.mark.parametrize(
    ("tunnel", "portal", "error", "opening"),
    [
        ("running", "starting", "", "Clients are served by node-2."),
        ("running", "waiting", "exit code 1", "Some clients are affected: portal does not run."),
        ("waiting", "running", "", "Clients are NOT fully served. Not running on the leader"),
        ("waiting", "waiting", "", "Clients are NOT served"),
    ],
)
def test_it_begins_with_whether_clients_are_served(tunnel, portal, error, opening) -> None:
    down = LocatedCondition("", ServiceDown("portal", portal, "node-2").coded())
    message = told(service("wireguard", tunnel), service("portal", portal, error), begun=[down])
    assert message.body.startswith(opening)
    assert (message.tone == "failure") == (tunnel != "running")


def test_the_outage_of_a_dead_member_is_none_for_the_clients() -> None:
    older = (LocatedCondition("node-1", GatewayWithoutNat("wg0", "no module").coded()),)
    message = told(older=older, begun=[DEAD])
    assert message.body.startswith("Clients are served by node-2.")
    assert message.tone == "warning"


def test_a_silent_network_hits_some_clients_and_its_end_proves_nothing() -> None:
    silent = LocatedCondition("", NetworkSilent("wg0", "10.1.0.0/24", "").coded())
    assert told(begun=[silent]).body.startswith("Some clients are not served")
    for message in (told(ended=[silent]), told(passed=[silent])):
        assert message.title.startswith("office: no longer seen: wg0: its clients get no answer")
        assert "nobody has tried since" in message.body
        assert "are served" not in message.body


def test_all_clear_is_said_only_if_nothing_is_wrong() -> None:
    assert told(ended=[DEAD]).title == "office: all clear"
    stopped = replace(service("wireguard", "stopped"), wanted=False)
    for tunnel in (service("wireguard", "waiting"), stopped):
        title = told(tunnel, ended=[DEAD]).title
        assert title == "office: clients are not fully served (node-1 is back)"
    message = told(
        older=(LocatedCondition("node-3", Coded("low_disk", "warning", "")),), ended=[DEAD]
    )
    assert message.title == "office: node-1 is back"
    assert "Still wrong: low_disk on node-3." in message.body


def test_no_output_of_a_program_is_sent() -> None:
    fails = causes.ChecksFail("can_run of db: password=hunter2")
    message = told(
        failovers=[Failover("node-1", "node-2", (causes.BySwitchover(fails),), 10)],
        begun=[
            LocatedCondition(
                "", ServiceDown("db", "waiting", "node-2", "password=hunter2").coded()
            ),
            LocatedCondition("node-1", NodeUnfit("node-1", fails.coded()).coded()),
            LocatedCondition("node-3", Coded("of_a_later_version", "warning", "password=hunter2")),
        ],
    )
    assert "hunter2" not in message.title + message.body
    assert "node-3: of a later version. Run nefia why." in message.body
    assert "service db is down (waiting on node-2). " in message.body


@pytest.mark.parametrize(
    "address", ["203.0.113.7", "203.0.113.7:51820", "[2001:db8::7]:51820", "2a01:4f8:1:2:3:4:5:6"]
)
def test_no_public_address_is_sent(address: str) -> None:
    what = f"from {address}: to 10.77.0.2 and fd00::2 at 2026-12-30T21:53:14Z"
    message = told(begun=[LocatedCondition("", AlertChannelFails("chat", what).coded())])
    assert not [it for it in ("113", "db8", "4f8") if it in message.title + message.body]
    assert "to 10.77.0.2 and fd00::2 at 2026-12-30T21:53:14Z" in message.body


def test_each_condition_is_sent_with_its_code_and_remedy() -> None:
    examples = [each.coded() for group in rounds() for each in group]
    assert len(examples) > 100
    for condition in examples:
        located, kind = LocatedCondition("node-2", condition), kind_of(condition.code)
        began, ended = told(begun=[located]), told(ended=[located])
        assert public_remedy(condition) in began.body
        assert f"[{condition.code}]" in began.body
        impact = impact_of(condition)
        assert ("NOT served" in began.body) == (impact is Impact.OUTAGE)
        assert ("may NOT be served" in began.body) == (impact is Impact.SUSPECTED_OUTAGE)
        assert (began.tone == "failure") == impact.is_outage
        assert (ended.title == "office: all clear") != kind.needs_traffic


def test_a_storm_is_one_message_that_counts_the_rest() -> None:
    names = [f"chat-{number}" for number in range(100)]
    begun = [LocatedCondition("", AlertChannelFails(it, "x" * 400).coded(), (it,)) for it in names]
    message = told(begun=begun)
    assert message.title.endswith("(and 99 more)")
    assert f"{100 - message.body.count('[alert_channel_fails]')} more: " in message.body
    assert message.body.endswith("run nefia cluster conditions.")


def test_any_text_becomes_inert_and_fits() -> None:
    random = Random(1)
    parts = ["@", "all", "<", "!", ">", "]", "(", "\r", "\n", "\x1b", "\u202e", "\ud800", "ü" * 300]
    for _ in range(200):
        text = "".join(random.choices(parts, k=random.randrange(40)))
        message = Message(text, text).inert()
        assert "\n" not in message.title
        assert len(message.body) <= MAX_BODY_CHARACTERS + 3
        assert len(message.title + message.body) < 2000
        for each in (message.title, message.body):
            each.encode()
            assert not [it for it in ("@a", "<", ">", "](", "\r", "\x1b", "\u202e") if it in each]


def test_a_diverted_port_is_named_with_its_protocol():
    diverted = LocatedCondition(
        "node-2", PortDiverted("portal", "TCP", 443, "172.17.0.2:80").coded()
    )
    assert "no client reaches TCP port 443 of portal" in told(begun=[diverted]).body


def test_clients_count_as_served_while_a_worker_lets_its_jobs_finish():
    worker = replace(service("command", "waiting"), awaits_jobs=True)
    assert told(service("wireguard"), worker, ended=[DEAD]).body.startswith("Clients are served")


def test_each_condition_has_a_whole_title_and_a_sentence_that_says_something():
    """If this fails, give the class a `headline`, or declare its field as `Public`."""
    lacking = []
    for code, kind in ALERTING.items():
        located = LocatedCondition(
            "node-1" if kind.scope == "node" else "", example(kind, "office").coded()
        )
        is_only_code = headline_of(located).removeprefix("node-1: ") == code.replace("_", " ")
        if is_only_code or HIDDEN in sentence_of(located):
            lacking.append(code)
    assert lacking == []


def test_long_names_do_not_push_the_point_out_of_a_title():
    down = LocatedCondition("", ServiceDown("s" * 100, "waiting", "node-2").coded())
    message = told(service("s" * 100, "waiting"), begun=[down], now={"cluster": "c" * 200})
    assert message.title.endswith("ccc...: service down")


@pytest.mark.parametrize("now", [{}, {"holding": {}}], ids=["it holds", "last known"])
def test_in_an_outage_the_title_says_what_clients_see(now):
    low_disk = LocatedCondition("node-3", LowDisk(1 << 20, 1 << 34).coded())
    title = told(service("wireguard", "waiting"), begun=[low_disk], now=now).title
    assert title.startswith("office: clients are not fully served (")
    assert "node-3" in title


def test_an_end_that_is_held_back_is_not_the_present():
    no_nat = LocatedCondition("node-2", GatewayWithoutNat("wg0", "").coded())
    now = {"holding": {}, "gone": {DEAD.key, no_nat.key}}
    body = told(older=(DEAD,), begun=[no_nat], now=now).body
    assert body.startswith("Clients are served by node-2.\n\nOver for now: node-2: wg0")
    assert "Over for now, but it may return: node-1 was away." in body


def test_a_new_leader_does_not_judge_an_outage_that_it_has_not_checked():
    silent = LocatedCondition("", NetworkSilent("wg0", "10.1.0.0/24", "").coded())
    body = told(older=(silent,), ended=[DEAD], now={"holding": {}}).body
    assert body.startswith("Clients may NOT be served")
    assert "Last known, and not checked since: tunnel_network_silent." in body


@pytest.mark.parametrize(
    ("now", "why"),
    [
        ({"missing_devices": DevicesBack(3, 0), "is_move_recent": True}, "so far, 0 of 3 devices"),
        ({"lacked_role": causes.LacksRole("db")}, "it lacks the role that db follows"),
    ],
)
def test_running_services_do_not_prove_that_a_failover_has_worked(now, why):
    message = told(failovers=[Failover("node-1", "node-2", (causes.NoHeartbeat(),), 900)], now=now)
    assert message.title == "office: clients may not be served (failover to node-2)"
    assert f"although the services run on node-2: {why}" in message.body


@pytest.mark.parametrize(("downtime_ms", "pause"), [(80_000, "1m20s"), (None, "an unknown time")])
def test_a_long_outage_is_the_point_whatever_follows_it(downtime_ms, pause):
    quick = Failover("node-1", "node-2", (causes.NoHeartbeat(),), 900)
    message = told(failovers=[replace(quick, downtime_ms=downtime_ms), quick, quick], begun=[DEAD])
    assert message.title == f"office: the services were down for {pause}"
    assert pause in message.body


def test_silent_devices_may_also_be_switched_off():
    silent = LocatedCondition(
        "", DevicesSilent("wg0", "node-2", devices=3, after_move=False).coded()
    )
    assert "switched off together" in told(begun=[silent]).body


def test_the_host_name_of_a_peer_is_not_sent():
    [warning] = EndpointsUnresolved.of("wg0", ["ann.dyndns.example:51820"])
    body = told(begun=[LocatedCondition("", warning.coded())]).body
    assert "wg0: the endpoint of a peer cannot be resolved" in body


@pytest.mark.parametrize(
    "now", [{"missing_devices": DevicesBack(10, 2)}, {"is_calling_devices": True}]
)
def test_devices_that_have_not_answered_prevent_an_all_clear(now):
    message = told(ended=[DEAD], now=now)
    assert message.title == "office: node-1 is back"
    assert "are served" not in message.body


def test_a_moment_between_two_crashes_is_no_plain_good_news():
    body = told(replace(service("command"), failures=5), ended=[DEAD]).body
    assert body.startswith("Clients are served by node-2 for the moment, but command has kept")


def test_a_lasting_limitation_is_named_but_holds_back_no_all_clear() -> None:
    notice = LocatedCondition("", GroupWithoutDns("wg0", "guests", 2, "10.77.0.1").coded())
    message = told(ended=[DEAD], now={"notices": [notice]})
    assert message.title == "office: all clear"
    assert message.body.startswith("Some clients are affected: wg0: a group cannot use the hub's")
    assert message.tone == "success"

"""What a message says, and what it must not."""

from __future__ import annotations

import re
from random import Random

import pytest
from msgspec.structs import replace

from nefia.alerts import wording
from nefia.alerts.message import MAX_BODY_CHARACTERS, Message
from nefia.alerts.wording import News, Situation, Trouble
from nefia.api.history import Failover
from nefia.api.remarks import Coded, causes, kind_of
from nefia.api.remarks.alerts import AlertChannelFails
from nefia.api.remarks.answers import NetworkSilent
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit, ServiceDown
from nefia.api.remarks.ports import PortDiverted
from nefia.api.services import GatewayWithoutNat, ServiceStatus
from tests.node.conditions import rounds

DEAD = Trouble("node-1", MemberUnreachable("node-1", "10.99.0.1:9700").coded())


def service(kind: str, state: str = "running", error: str = "") -> ServiceStatus:
    return ServiceStatus(
        name=kind, kind=kind, state=state, since_ms=0, term=1, error=error, failures=0
    )


def told(*services: ServiceStatus, older: tuple[Trouble, ...] = (), **news) -> Message:
    situation = Situation(
        cluster="office",
        leader="node-2",
        services=services or [service("wireguard")],
        is_last_majority=DEAD in news.get("begun", ()),
        open=[*older, *news.get("begun", ())],
    )
    return wording.report(situation, News(utc_ms=0, **news)).inert()


def test_a_failover_and_its_dead_machine() -> None:
    failover = Failover("node-1", "node-2", (causes.NoHeartbeat(),), 1100)
    assert told(failovers=[failover], begun=[DEAD]) == Message(
        "office: node-1 is down",
        "Clients are served by node-2. The services moved from node-1 to node-2 (no heartbeat); "
        "they paused for 1.1 s. If another machine fails, the cluster stops.\n\n"
        f"node-1 is down. {MemberUnreachable.remedy.replace('`', '')} [member_unreachable]\n\n"
        "This was at 1970-01-01T00:00:00Z. For the details, run nefia cluster conditions.",
        "warning",
    )


@pytest.mark.parametrize(
    ("tunnel", "portal", "error", "opening"),
    [
        ("running", "starting", "", "Clients are served by node-2."),
        ("running", "waiting", "exit code 1", "Clients are served by node-2, but portal does not"),
        ("waiting", "running", "", "Clients are NOT fully served. Not running on the leader"),
        ("waiting", "waiting", "", "Clients are NOT served"),
    ],
)
def test_it_begins_with_whether_clients_are_served(tunnel, portal, error, opening) -> None:
    down = Trouble("", ServiceDown("portal", portal, "node-2").coded())
    message = told(service("wireguard", tunnel), service("portal", portal, error), begun=[down])
    assert message.body.startswith(opening)
    assert (message.tone == "failure") == (tunnel != "running")


def test_the_outage_of_a_dead_member_is_none_for_the_clients() -> None:
    older = (Trouble("node-1", GatewayWithoutNat("wg0", "no module").coded()),)
    message = told(older=older, begun=[DEAD])
    assert message.body.startswith("Clients are served by node-2.")
    assert message.tone == "warning"


def test_a_silent_network_hits_some_clients_and_its_end_proves_nothing() -> None:
    silent = Trouble("", NetworkSilent("wg0", "10.1.0.0/24", "").coded())
    assert told(begun=[silent]).body.startswith("Some clients are not served")
    for message in (told(ended=[silent]), told(passed=[silent])):
        assert message.title.startswith("office: no longer seen: wg0: its clients get no answer")
        assert "nobody has tried since" in message.body
        assert "are served" not in message.body


def test_all_clear_is_said_only_if_nothing_is_wrong() -> None:
    assert told(ended=[DEAD]).title == "office: all clear"
    assert told(service("wireguard", "waiting"), ended=[DEAD]).title == "office: node-1 is back"
    message = told(older=(Trouble("node-3", Coded("low_disk", "warning", "")),), ended=[DEAD])
    assert message.title == "office: node-1 is back"
    assert "Still wrong: low_disk on node-3." in message.body


def test_no_output_of_a_program_is_sent() -> None:
    fails = causes.ChecksFail("can_run of db: password=hunter2")
    message = told(
        failovers=[Failover("node-1", "node-2", (causes.BySwitchover(fails),), 10)],
        begun=[
            Trouble("", ServiceDown("db", "waiting", "node-2", "password=hunter2").coded()),
            Trouble("node-1", NodeUnfit("node-1", fails.coded()).coded()),
            Trouble("node-3", Coded("of_a_later_version", "warning", "password=hunter2")),
        ],
    )
    assert "hunter2" not in message.title + message.body
    assert "node-3: of_a_later_version. Run nefia cluster why." in message.body
    assert "service db is down (waiting on node-2). " in message.body


@pytest.mark.parametrize(
    "address", ["203.0.113.7", "203.0.113.7:51820", "[2001:db8::7]:51820", "2a01:4f8:1:2:3:4:5:6"]
)
def test_no_public_address_is_sent(address: str) -> None:
    what = f"from {address}: to 10.77.0.2 and fd00::2 at 2026-12-30T21:53:14Z"
    message = told(begun=[Trouble("", AlertChannelFails("chat", what).coded())])
    assert not [it for it in ("113", "db8", "4f8") if it in message.title + message.body]
    assert "to 10.77.0.2 and fd00::2 at 2026-12-30T21:53:14Z" in message.body


def test_each_condition_is_sent_with_its_code_and_remedy() -> None:
    examples = [each.coded() for group in rounds() for each in group]
    assert len(examples) > 100
    for condition in examples:
        trouble, kind = Trouble("node-2", condition), kind_of(condition.code)
        began, ended = told(begun=[trouble]), told(ended=[trouble])
        assert kind.remedy.replace("`", "")[:30] in began.body
        assert f"[{condition.code}]" in began.body
        assert ("NOT served" in began.body) == (trouble.is_outage and not kind.is_partial)
        assert (ended.title == "office: all clear") != kind.needs_traffic


def test_a_hidden_text_leaves_no_broken_sentence() -> None:
    broken = re.compile(r"(since|because|^node-3:) \[\.\.\.\]|says;|, run\.|Run this")
    for each in (each for group in rounds() for each in group):
        sentence = told(begun=[Trouble("node-3", each.coded())]).body.split("\n\n")[1]
        sentence = sentence.partition(each.remedy.replace("`", ""))[0]
        assert not broken.search(sentence), sentence


def test_a_storm_is_one_message_that_counts_the_rest() -> None:
    begun = [Trouble("", AlertChannelFails(f"chat-{n}", "x" * 400).coded()) for n in range(100)]
    message = told(begun=begun)
    assert message.title.endswith("(and 99 more)")
    assert "99 more: alert_channel_fails." in message.body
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
    diverted = Trouble("node-2", PortDiverted("portal", "TCP", 443, "172.17.0.2:80").coded())
    assert "no client reaches TCP port 443 of portal" in told(begun=[diverted]).body


def test_clients_count_as_served_while_a_worker_lets_its_jobs_finish():
    worker = replace(service("command", "waiting"), awaits_jobs=True)
    assert told(service("wireguard"), worker, ended=[DEAD]).body.startswith("Clients are served")


def test_a_title_is_cut_between_words():
    diverted = Trouble("node-2", PortDiverted("portal", "TCP", 443, "172.17.0.2:80").coded())
    assert told(begun=[diverted]).title.endswith(" DNAT sends it to...")

"""The listener shows nothing that a program has printed, and can be restricted to host names."""

import json

import pytest
from msgspec.structs import replace

from nefia.admin.redaction import redacted
from nefia.api import history
from nefia.api.cluster import History
from nefia.api.conditions import Condition, Conditions
from nefia.api.history import Happening, HistoryEvent, LastFailover
from nefia.api.members import Members
from nefia.api.public import HIDDEN
from nefia.api.remarks import Coded, causes, node
from nefia.api.remarks.hooks import DemotionFailed
from nefia.api.remarks.tunnels import PeersNotSet
from nefia.api.remarks.virtual_ips import FlowsAtRisk
from nefia.api.services import Flows, ServiceDetail
from nefia.config.schema.top_level import ClusterConfig, Config, HttpConfig
from nefia.daemon.http.server import names_of_page
from nefia.state.migrations.sentences import released_detail
from tests.daemon.http.canned import WELL, Canned, listening
from tests.daemon.http.client import get
from tests.diagnosis.statuses import (
    BOTH,
    LEADING,
    NOTICE,
    RUNNING,
    WARNING,
    because,
    failed,
    ignoring,
    member,
    status,
)

pytestmark = pytest.mark.timeout(30)

SECRET = "hunter2"
OUTPUT = f"vpn could not run: curl: exit code 22: 401 for {SECRET}"
UNFIT = causes.ChecksFail(OUTPUT, (causes.FailedCheck("can_run", "vpn"),))
BETTER = causes.FailsFewerChecks("node-2", UNFIT)
QUOTING: tuple[Happening, ...] = (
    history.ServiceFailure("vpn", OUTPUT),
    history.RepeatedFailure("vpn", OUTPUT),
    history.FlowsLost(OUTPUT),
    history.Unfit(UNFIT),
    history.Resigned(causes.Unrecognized(OUTPUT)),
    history.Switchover("node-1", BETTER),
    history.Failover("node-1", "node-2", (causes.BySwitchover(BETTER),), 100),
    history.Undescribed("of_a_later_version", OUTPUT),
)
PATHS = ("/", "/readyz", "/leader", "/leading", "/replica", "/metrics", "/api/overview")


def event_of(what: Happening, *, is_coded: bool = True) -> HistoryEvent:
    """Without `is_coded`, it is as 0.2.0 has stored it."""
    event = HistoryEvent(
        number=1,
        at="2026-01-01T00:00:00.000Z",
        kind=what.stored_kind,
        node_id="node-2",
        term=7,
        index=9,
        detail=str(what) if is_coded else released_detail(what, 500),
        reason=what.reason,
    )
    return replace(event, code=what.code(), data=what.data()) if is_coded else event


async def test_no_route_shows_output_from_any_place_or_version() -> None:
    standby = node.NoStandbyReady({"node-2": UNFIT})
    detail = ServiceDetail(failure=OUTPUT, error=OUTPUT).with_remarks(PeersNotSet("wg0", OUTPUT))
    down = failed(error=OUTPUT, waits_for=OUTPUT)
    services = [down, replace(RUNNING, name="wg0", detail=detail)]
    last = LastFailover(
        at="2026-01-01T00:00:00Z", old="a", new="b", detail=OUTPUT, causes=[BETTER.coded()]
    )
    leader = status(
        BOTH,
        DemotionFailed("vpn", OUTPUT),
        FlowsAtRisk(OUTPUT),
        standby,
        node.PendingWarning(node.StandbyNotReady("node-3", UNFIT).coded()),
        **LEADING,
        services=services,
        fitness=because("unfit", UNFIT),
        flows=Flows("eth0", None, 0, 0, OUTPUT),
        last_failover=last,
    )
    leader.remarks.append(Coded("of_a_later_version", "warning", OUTPUT + "!", {"text": OUTPUT}))
    old = replace(RUNNING, detail=ServiceDetail(warning=OUTPUT, note=OUTPUT))
    members = [member("node-2", fitness="unfit", unfit_because=OUTPUT)]
    events = [event_of(each, is_coded=coded) for each in QUOTING for coded in (True, False)]
    answers = {
        "status": leader,
        "members": Members(members=members, services=[*services, old], source="node-2"),
        "history": History(events),
        "conditions": Conditions([Condition.of(each, "node-3", "") for each in leader.remarks]),
    }
    async with listening(Canned(WELL | answers)) as port:
        bodies = {path: (await get(port, path)).body.decode() for path in PATHS}
    assert [path for path, body in bodies.items() if SECRET in body] == []
    reasons = json.loads(bodies["/leader"])["reasons"]
    assert reasons == ["service vpn is down (waiting on node-1)"]
    overview = json.loads(bodies["/api/overview"])
    assert "node-1 is not eligible to lead: its checks fail: can_run of vpn" in overview["degraded"]
    assert [each["description"] for each in overview["events"][:1]] == ["vpn failed"]
    sentences = [*overview["why"], *(each["description"] for each in overview["events"])]
    assert [each for each in sentences if HIDDEN in each] == []


def test_what_quotes_no_program_stays_as_it_is() -> None:
    shown = ignoring(status(BOTH, WARNING, NOTICE, services=[RUNNING]), WARNING)
    assert redacted(shown) == shown
    plain = (
        history.Switchover("node-1", causes.Requested("a new kernel")),
        history.Failover("node-1", "node-2", (causes.LeaderSilent("node-1", 1.0),), 1500),
        history.PeerChanged("wg0", "laptop", "added", ("10.77.0.2/32",)),
        history.Added(("node-1", "node-2")),
    )
    events = History([*map(event_of, plain)])
    assert redacted(events) == events


@pytest.mark.parametrize(
    ("host", "code"),
    [
        ("hub.example.org", 200),
        ("HUB.example.org.:9780", 200),
        ("127.0.0.1:9780", 200),
        ("[::1]:9780", 200),
        ("", 200),
        ("localhost", 200),
        ("hub.example.org.rebound.example", 421),
        ("127.0.0.1.rebound.example:9780", 421),
        (".", 421),
    ],
)
async def test_with_hosts_only_those_names_are_served(host: str, code: int) -> None:
    async with listening(Canned(WELL), "hub.example.org") as port:
        assert {(await get(port, path, host=host)).code for path in ("/", "/metrics")} == {code}


async def test_by_default_a_foreign_name_gets_neither_the_page_nor_its_data() -> None:
    async with listening(Canned(WELL)) as port:
        for path in ("/", "/api/overview"):
            refused = await get(port, path, host="rebound.example")
            assert refused.code == 421
            assert b"http.hosts" in refused.body
            assert (await get(port, path, host="localhost:9780")).code == 200
        assert (await get(port, "/metrics", host="node-1.example.org")).code == 200


@pytest.mark.parametrize("languages", ["en-US,en;q=0.9", ""])
async def test_by_default_a_browser_gets_no_metrics_under_a_foreign_name(languages: str) -> None:
    of_browser = f"User-Agent: Prometheus/3.0\r\nAccept-Language: {languages}\r\n"
    async with listening(Canned(WELL)) as port:
        assert (await get(port, "/metrics", extra=of_browser, host="rebound.example")).code == 421
        assert (await get(port, "/metrics", extra=of_browser, host="localhost")).code == 200


@pytest.mark.parametrize("hosts", [(), ("hub.example.org",)])
async def test_the_probes_answer_under_any_name(hosts) -> None:
    async with listening(Canned(WELL), *hosts) as port:
        for path in ("/livez", "/readyz", "/leader", "/leading", "/replica"):
            usual = await get(port, path, host="127.0.0.1")
            assert (await get(port, path, host="shop.example.com")).code == usual.code


def test_the_page_knows_the_names_of_its_own_machine(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "Rack-7")
    cluster = ClusterConfig(data_dir=tmp_path, advertise_addr="Node-1.example.org:9700")
    http = HttpConfig(listen="status.example.org:9780")
    names = names_of_page(Config(path=None, state_dir=tmp_path, cluster=cluster, http=http))
    assert set(names.own) == {"rack-7", "node-1.example.org", "status.example.org"}

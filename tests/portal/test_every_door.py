"""Every door of a node shows the same conditions, and the same impact on the clients.

A new condition joins these tests by itself. The nodes are real, on simulated time. The portal, the
status page and the alerts ask them directly. The command line and MCP block on a socket, so they
get the answers that the node has just given.
"""

import json
import re
from functools import partial

import pytest
import trio

from nefia.alerts.news import News
from nefia.alerts.situation import situation_of
from nefia.alerts.wording import report
from nefia.api.public import HIDDEN
from nefia.api.remarks import Impact
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.mcp.server import build
from nefia.daemon.http.source import Source
from nefia.node.conditions import recorder, reports
from tests.cli.fake_daemon import FakeDaemon, run
from tests.node.conditions import ALERTING, DECLARED, NOT_REPORTED, example, reporting, rounds
from tests.node.simulated import at_once
from tests.portal.web import *  # noqa: F403
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

NEVER_RECORDED = [
    kind for code, kind in DECLARED.items() if code in NOT_REPORTED or not kind.alerts
]
GROUPS = [*rounds(), [*map(example, NEVER_RECORDED)]]
TEXT_DOORS = ("status", "status --check", "why", "cluster watch")
JSON_DOORS = ("status", "why", "cluster watch")
FELT = [each for group in GROUPS for each in group if each.actual_impact() is not Impact.NONE]
OPENINGS = {
    "all": r"Clients( of \S+)? are (affected|NOT served)",
    "some": r"Some clients( of \S+)? are (affected|not served)",
    "perhaps": r"Clients( of \S+)? may (be affected|NOT be served)",
    "nobody": r"No client is known to be affected|n1 leads\.",
}
"""How each door may say who is affected."""
SAID_FOR = {
    Impact.LIMITATION: "some",
    Impact.SUSPECTED_OUTAGE: "perhaps",
    Impact.PARTIAL_OUTAGE: "some",
    Impact.OUTAGE: "all",
}


@pytest.fixture
async def three(unformed, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    await unformed.cluster.form("n1", "n2", "n3")
    return Web(unformed)  # noqa: F405


async def answers_of(cluster, node):
    """Return what the node answers at this moment, in the form that `FakeDaemon` takes."""

    async def answer(action, **options):
        try:
            return await cluster.ask(node, action, **options)
        except NefiaError as error:
            return error

    answers = {action: await answer(action) for action in ("status", "members")}
    for action in ("service_list", "conditions", "history"):
        known = {
            "local": await answer(action, consistency="local"),
            "linearizable": await answer(action, forward=True),
        }
        answers[action] = lambda request, known=known: known[request.consistency]
    return answers


def codes_in(conditions):
    return {each["code"] for each in conditions}


async def codes_by_door(web, node, directory):
    cluster = web.office.cluster
    found = {}
    state_dir = directory / node
    state_dir.mkdir()
    with FakeDaemon(state_dir, is_exact=True, **await answers_of(cluster, node)):
        for door in TEXT_DOORS:
            shown = run(*door.split(), "--state-dir", str(state_dir)).output
            found[door] = {*re.findall(r"(?m)^ +code: (\w+)", shown)}
        for door in JSON_DOORS:
            shown = run(*door.split(), "--state-dir", str(state_dir), "-o", "json").stdout
            found[f"{door} -o json"] = codes_in(json.loads(shown)["verdict"]["conditions"])
        setup = Setup()
        setup.state_dir = str(state_dir)
        server = build(setup, read_only=True, names="dotted")
        status = (await server.call_tool("nefia.cluster.status", {})).structured_content
        found["MCP's status"] = codes_in(status["verdict"]["conditions"])
        [resource] = await server.read_resource("nefia://status")
        found["MCP's resource"] = codes_in(json.loads(resource.content)["verdict"]["conditions"])
    overview = await Source(partial(cluster._answer, node)).overview()
    found["the status page"] = {each.code for each in overview.explanation if each.code}
    found["/api/overview"] = {each.code for each in overview.verdict.conditions}
    if node == cluster.leader:
        page = await (await web.admin()).open("/machines")
        found["the portal"] = {*re.findall(r'data-code="(\w+)"', page.response.text)}
        assert_readable(page)
    return found


def assert_readable(page):
    """Only the label of an entry may have a code."""
    text = re.sub(r"Code: \w+", "", page.one(id="warnings").text)
    assert "`" not in text
    assert HIDDEN not in text
    assert "{" not in text
    assert {code for code in DECLARED if "_" in code} & {*re.findall(r"\w+", text)} == set()


async def openings_by_door(web, state_dir):
    """Return the sentence in which each door of the leader says who is affected."""
    cluster = web.office.cluster
    found = {}
    with FakeDaemon(state_dir, is_exact=True, **await answers_of(cluster, "n1")):
        place = "--state-dir", str(state_dir)
        found["status"] = run("status", *place).stderr.removeprefix("verdict: ")
        found["why"] = run("why", *place).stdout
        setup = Setup()
        setup.state_dir = str(state_dir)
        server = build(setup, read_only=True, names="dotted")
        status = (await server.call_tool("nefia.cluster.status", {})).structured_content
        found["MCP"] = status["verdict"]["summary"]
    found["the status page"] = (await Source(partial(cluster._answer, "n1")).overview()).why[0]
    page = await (await web.admin()).open("/machines")
    found["the portal"] = page.one(id="summary").text
    situation = await situation_of(cluster.up["n1"].node)
    found["the alerts"] = report(situation, News(utc_ms=0)).body
    return found


async def assert_all_doors_say(web, who, directory):
    directory.mkdir()
    found = await openings_by_door(web, directory)
    others = {door: said for door, said in found.items() if not re.match(OPENINGS[who], said)}
    assert others == {}, found["status"]


async def agreed_codes(web, node, directory):
    found = await codes_by_door(web, node, directory)
    codes = found["status"]
    assert {door: each ^ codes for door, each in found.items() if each != codes} == {}, node
    return codes


def test_no_declared_condition_is_left_out():
    assert sorted(each.code() for group in GROUPS for each in group) == sorted(DECLARED)


@pytest.mark.release
@pytest.mark.parametrize("reporter", mostly_for_release(["n2", "n1"], landing=1))
@pytest.mark.parametrize("number", range(len(GROUPS)))
async def test_each_condition_is_at_every_door(
    three, unformed, reporter, number, tmp_path, monkeypatch
):
    """n1 leads, and n2 follows."""
    group = GROUPS[number]
    monkeypatch.setattr(recorder, "AFTERMATH_SECONDS", 0.0)
    for each in group:
        monkeypatch.setattr(type(each), "has_lasted", lambda *_: True)
    reporting(unformed.cluster.up[reporter], *group)
    await trio.sleep(reports.IDLE_CHECK_SECONDS + 1)

    injected = {each.code() for each in group}
    recorded = injected & (ALERTING.keys() - {*NOT_REPORTED})
    if reporter != "n1":  # The leader reads these from its own state, and takes no report of them.
        recorded -= {each.code() for each in group if each.is_replicated}
    for node in ("n1", "n2", "n3"):
        knowable = injected if node == reporter else recorded
        assert await agreed_codes(three, node, tmp_path) >= knowable, node
    situation = await situation_of(unformed.cluster.up["n1"].node)
    assert {each.condition.code for each in situation.open} >= recorded, "the alerts"


@pytest.mark.release
@pytest.mark.parametrize("impact", mostly_for_release([*SAID_FOR], landing=2))
async def test_each_condition_has_the_same_impact_at_every_door(three, unformed, impact, tmp_path):
    held = reporting(unformed.cluster.up["n1"])
    for number, each in enumerate(each for each in FELT if each.actual_impact() is impact):
        held[:] = [each]
        await assert_all_doors_say(three, SAID_FOR[impact], tmp_path / str(number))


@pytest.mark.release
async def test_no_door_says_that_the_other_conditions_affect_anybody(three, unformed, tmp_path):
    held = reporting(unformed.cluster.up["n1"])
    for number, group in enumerate(GROUPS):
        held[:] = [example(DECLARED["low_disk"]), *(each for each in group if each not in FELT)]
        await assert_all_doors_say(three, "nobody", tmp_path / str(number))


@pytest.mark.release
async def test_a_dead_member_is_at_every_door(three, unformed, tmp_path):
    unformed.cluster.crash("n3")
    await trio.sleep(8)
    for node in ("n1", "n2"):
        assert "member_unreachable" in await agreed_codes(three, node, tmp_path)


@pytest.mark.release
async def test_without_a_majority_the_doors_still_have_what_was_recorded(three, unformed, tmp_path):
    cluster = unformed.cluster
    reporting(cluster.up["n2"], example(DECLARED["low_disk"]))
    await trio.sleep(reports.IDLE_CHECK_SECONDS + 1)
    cluster.crash("n1")
    cluster.crash("n2")
    await trio.sleep(3)
    codes = await agreed_codes(three, "n3", tmp_path)
    assert codes == {"no_leader", "member_unreachable", "low_disk"}

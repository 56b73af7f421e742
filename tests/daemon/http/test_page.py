"""The status page in Chromium, with canned data instead of a daemon."""

import html
import json
import re
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from nefia.api.history import LastFailover
from nefia.api.services import ServiceDetail, Traffic
from nefia.daemon.http.source import DescribedEvent, Overview
from nefia.diagnosis.verdict import verdict_of
from nefia.diagnosis.why import Sentence, degradations
from tests.cli.fake_daemon import EVENT
from tests.daemon.http.browser import BROWSER, browse
from tests.diagnosis.statuses import (
    BOTH,
    FAILED,
    LEADING,
    QUEUE,
    RUNNING,
    TUNNEL,
    WARNING,
    gone,
    member,
    peer,
    status,
)

pytestmark = [pytest.mark.skipif(BROWSER is None, reason="needs chromium"), pytest.mark.realtime]

LONG = "a-queue-with-a-name-as-long-as-a-name-may-be-" * 3
ORDER = """[...document.querySelectorAll("section:not([hidden])")]
  .sort((a, b) => a.offsetTop - b.offsetTop).slice(0, 3).map((each) => each.id)"""
STEPS = """
const chosen = document.createRange();
show(FIRST);
chosen.selectNodeContents(byId("members").querySelector("td"));
getSelection().addRange(chosen);
let told = 0;
const regions = document.querySelectorAll("[role=status], [aria-live]");
const watched = {childList: true, characterData: true, subtree: true};
const ears = new MutationObserver((news) => { told += news.length; });
regions.forEach((region) => ears.observe(region, watched));
show(SECOND);
told += ears.takeRecords().length;
const selected = getSelection().toString(), drawn = byId("members").textContent.includes("731 ms");
const sentence = byId("why").firstChild.firstChild;
getSelection().setBaseAndExtent(sentence, 0, sentence, sentence.length);
show(FIRST);
const card = byId("queues").parentElement;
top.document.title = JSON.stringify({selected, told, drawn,
  sentence: getSelection().toString(), regions: regions.length,
  peer: byId("tunnels").innerText.includes("1.5 KiB"),
  hidden: card.scrollWidth - card.clientWidth});
"""


def overview(last_contact_ms: int, **changes: Any) -> str:
    shown = Overview(
        status=status(BOTH, **LEADING),
        verdict=verdict_of(status([], **LEADING)),
        explanation=[Sentence(f"node-2 was heard {last_contact_ms}ms ago.")],
        queues={LONG: QUEUE},
        members=[member("node-2", last_contact_ms=last_contact_ms)],
        services=[TUNNEL],
        services_of="node-1",
    )
    return json.dumps(to_builtins(replace(shown, **changes)))


def measured(directory: Path, steps: str, width: int) -> Any:
    """Run `steps` in the page, and return the JSON that they put into the title.

    The page is in a frame, since Chromium's window cannot be as narrow as a phone.
    """
    page = files("nefia.daemon.http").joinpath("page.html").read_text()
    framed = html.escape(page.replace("\nrefresh();\n", steps))
    frame = (
        f'<meta charset="utf-8"><title></title><iframe width={width} srcdoc="{framed}"></iframe>'
    )
    (directory / "page.html").write_text(frame)
    dom = browse(f"file://{directory}/page.html", directory, "--dump-dom")
    found = re.search("<title>(.*?)</title>", dom)
    assert found
    return json.loads(html.unescape(found[1]))


def test_it_can_be_read_while_it_changes(tmp_path: Path) -> None:
    """Selected text stays selected, screen readers announce only changes, and counts stay in view
    beside a long name."""
    steps = STEPS.replace("FIRST", overview(12)).replace("SECOND", overview(731))
    assert measured(tmp_path, steps, 900) == {
        "selected": "node-2",
        "sentence": "node-2 was heard 12ms ago.",
        "told": 0,
        "drawn": True,
        "regions": 1,
        "peer": True,
        "hidden": 0,
    }


def test_a_failure_comes_first_and_fits_a_phone(tmp_path: Path) -> None:
    """The page is a follower's, with a 13-digit term, a warning and long names."""
    term = 1_798_000_000_123
    shown = status([peer("node-2"), gone("node-3")], WARNING, term=term, healthy=False)
    services = [TUNNEL, FAILED]
    verdict = verdict_of(shown, services)
    sentences = verdict.explanation
    event = DescribedEvent(**EVENT, description="x" * 200)
    now = overview(
        12,
        status=shown,
        verdict=verdict,
        why=[each.text for each in sentences],
        explanation=sentences,
        degraded=degradations(shown, services),
        services=services,
        services_of="node-2",
        events=[event],
    )
    steps = f"""
    show({now});
    const all = [document.documentElement, ...document.querySelectorAll("section")];
    const term = [...document.querySelectorAll("b")].find((each) => each.textContent == {term});
    top.document.title = JSON.stringify({{
      text: document.querySelector("main").innerText,
      cut: all.filter((each) => each.scrollWidth > each.clientWidth).length,
      termLines: Math.round(term.offsetHeight / parseFloat(getComputedStyle(term).lineHeight)),
      order: {ORDER},
      first: [...byId("why").children].slice(0, 2).map((it) => [it.textContent, it.className])}});
    """
    found = measured(tmp_path, steps, 320)
    text = found.pop("text")
    (warning,) = (each.text for each in sentences if each.code == "low_disk")
    assert (text.count(f"{warning} low_disk"), text.count(FAILED.error)) == (1, 1)
    assert found == {
        "cut": 0,
        "termLines": 1,
        "order": ["why", "vitals", "services-card"],
        "first": [
            ["Clients of vpn are affected.", ""],
            ["Service vpn is down (waiting on node-2): wg-quick ended with 1. service_down", "bad"],
        ],
    }


def test_it_leads_with_availability_and_with_the_connected_peers(tmp_path: Path) -> None:
    """The one connected peer has the last name, and a list stays as the reader has folded it."""
    handshakes = {
        "<i>anna</i>": None,
        "bert": "2026-01-01T00:00:00Z",
        "zoe": "2026-02-01T00:00:00Z",
    }
    peers = [
        Traffic(name=name, public_key="k", latest_handshake=at) for name, at in handshakes.items()
    ]
    hub = replace(TUNNEL, detail=ServiceDetail(peer_count=3, connected_count=1, peers=tuple(peers)))
    address = replace(
        RUNNING, name="ip", kind="address", detail=ServiceDetail(addresses=("192.0.2.10/24",))
    )
    last = LastFailover(at="2020-01-02T03:04:05.678Z", old="n2", new="n1", detail="n2 to n1: a cut")
    leading = status(BOTH, **LEADING, service_tolerance=1)
    first = overview(12, services=[address, hub], status=replace(leading, last_failover=last))
    second = overview(
        731,
        services=[replace(address, state="waiting", detail=None), hub],
        status=replace(leading, failure_tolerance=0),
    )
    steps = f"""
    const words = (id) => byId(id).innerText.replace(/\\s+/g, " ").trim();
    show({first});
    const found = {{order: {ORDER}, vitals: words("vitals"), peers: words("tunnels")}};
    const [list, others] = byId("tunnels").querySelectorAll("details");
    others.open = true;
    show({second});
    found.later = words("vitals");
    found.names = [...byId("tunnels").querySelectorAll("td.name")].map((each) => each.innerText);
    list.open = false;
    show({first});
    found.folded = words("tunnels");
    top.document.title = JSON.stringify(found);
    """
    found = measured(tmp_path, steps, 900)
    assert found["order"] == ["vitals", "why", "services-card"]
    assert re.fullmatch(
        r"Last failover \d+ days ago 2020-01-02 03:04:05 UTC: n2 to n1: a cut "
        r"The cluster can survive 1 node failure node-2 can take over\. "
        r"Virtual IP 192\.0\.2\.10/24 on node-1",
        found["vitals"],
    )
    assert "survive no failure" in found["later"]
    assert found["later"].endswith("not assigned Not running on node-1: ip")
    assert [name for name in handshakes if name in found["peers"]] == ["zoe"]
    assert found["peers"].endswith("2 not connected")
    assert found["names"] == ["zoe", "<i>anna</i>", "bert"]
    assert found["folded"] == "Peers of wg0: 1 of 3 connected"

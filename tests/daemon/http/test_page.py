"""The status page in Chromium, with canned data instead of a daemon."""

from __future__ import annotations

import html
import json
import re
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from nefia.admin.why import Sentence, degradations, explanation
from nefia.daemon.http.source import DescribedEvent, Overview
from tests.admin.statuses import (
    BOTH,
    FAILED,
    LEADING,
    QUEUE,
    TUNNEL,
    WARNING,
    gone,
    member,
    peer,
    status,
)
from tests.cli.fake_daemon import EVENT
from tests.daemon.http.browser import BROWSER, browse

pytestmark = pytest.mark.skipif(BROWSER is None, reason="needs chromium")

LONG = "a-queue-with-a-name-as-long-as-a-name-may-be-" * 3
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
    sentences = explanation(shown, services)
    event = DescribedEvent(**EVENT, description="x" * 200)
    now = overview(
        12,
        status=shown,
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
      order: [...document.querySelectorAll("section")].slice(0, 2).map((each) => each.id),
      first: [byId("why").firstChild.textContent, byId("why").firstChild.className]}});
    """
    found = measured(tmp_path, steps, 320)
    text = found.pop("text")
    assert (text.count(f"{WARNING}. low_disk"), text.count(FAILED.error)) == (1, 1)
    assert found == {
        "cut": 0,
        "termLines": 1,
        "order": ["why", "services-card"],
        "first": ["Service vpn is down (waiting on node-2): wg-quick ended with 1.", "bad"],
    }

"""What the page does when it is drawn anew each second, in a real browser without a daemon."""

from __future__ import annotations

import json
import re
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest

from tests.admin.statuses import BOTH, LEADING, TUNNEL, status
from tests.daemon.http.browser import BROWSER, browse

LONG = "a-queue-with-a-name-as-long-as-a-name-may-be-" * 3
COUNTS = {"ready": 7, "pending": 7, "leased": 0, "done": 123456, "dead": 0, "cancelled": 0}
MEMBER = {
    "id": "node-2",
    "address": "10.99.0.2:9700",
    "state": "Follower",
    "local": False,
    "voter": True,
    "lag": 0,
}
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
document.title = JSON.stringify({selected, told, drawn,
  sentence: getSelection().toString(), regions: regions.length,
  peer: byId("tunnels").innerText.includes("1.5 KiB"),
  hidden: card.scrollWidth - card.clientWidth});
"""


def overview(last_contact_ms: int) -> dict[str, Any]:
    return {
        "status": status(BOTH, **LEADING),
        "why": [f"node-2 was heard {last_contact_ms}ms ago."],
        "degraded": [],
        "queues": {LONG: COUNTS},
        "members": [MEMBER | {"last_contact_ms": last_contact_ms}],
        "services": [TUNNEL],
        "services_of": "node-1",
        "events": [],
        "problems": [],
    }


@pytest.mark.skipif(BROWSER is None, reason="needs chromium")
def test_it_can_be_read_while_it_changes(tmp_path: Path) -> None:
    """Selected text stays selected, nothing is read aloud that is as before, and counts stay in
    view beside a long name."""
    page = files("nefia.daemon.http").joinpath("page.html").read_text()
    steps = STEPS.replace("FIRST", json.dumps(overview(12))).replace(
        "SECOND", json.dumps(overview(731))
    )
    (tmp_path / "page.html").write_text(page.replace("\nlook();\n", steps))
    dom = browse(f"file://{tmp_path}/page.html", tmp_path, "--dump-dom", "--window-size=900,800")
    found = re.search("<title>(.*)</title>", dom)
    assert found
    assert json.loads(found[1]) == {
        "selected": "node-2",
        "sentence": "node-2 was heard 12ms ago.",
        "told": 0,
        "drawn": True,
        "regions": 1,
        "peer": True,
        "hidden": 0,
    }

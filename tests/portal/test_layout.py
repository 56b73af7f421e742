"""The list of devices in Chromium, on the narrowest screen that shows it as a table."""

import html
import json
import re
from importlib.resources import files

import pytest

from tests.daemon.http.browser import BROWSER, browse
from tests.hub.actions.office import new_key
from tests.portal.payroll_office import *  # noqa: F403

pytestmark = [pytest.mark.release, pytest.mark.skipif(not BROWSER, reason="needs chromium")]

MEASURE = """<script>
const isBroken = (text, word) => {
  const range = new Range();
  range.setStart(text, word.index);
  range.setEnd(text, word.index + word[0].length);
  return new Set([...range.getClientRects()].map((it) => it.top)).size > 1;
};
const table = document.querySelector("#devices");
const texts = document.createTreeWalker(table, NodeFilter.SHOW_TEXT);
const broken = [];
while (texts.nextNode()) {
  const words = [...texts.currentNode.data.matchAll(/[A-Za-z]+|[0-9.]+[/][0-9]+/g)];
  broken.push(...words.filter((it) => isBroken(texts.currentNode, it)).map((it) => it[0]));
}
const cells = [...table.querySelectorAll("th, td")];
document.title = JSON.stringify({
  broken,
  cut: cells.filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.textContent.trim()),
  fits: table.offsetWidth <= table.parentElement.clientWidth,
});
</script>"""


@pytest.mark.parametrize("width", [1024, 1280])
async def test_the_list_cuts_nothing_and_keeps_its_buttons_on_the_screen(
    web, admin, tmp_path, width
):
    for number, side in enumerate(("north", "south"), 20):
        await web.office.tunnel(
            "add",
            name=f"niederlassung-gelsenkirchen-{side}",
            public_key=new_key(),
            group=f"branch-offices-{side}",
            allowed_ips=[f"10.77.0.{number}/32", f"192.168.1{number}.0/24"],
            expires="300d",
        )
    web.office.connect((await web.office.peer("branch"))["public_key"])
    await web.office.ask("person_suspend", who="Ann")
    style = (files("nefia.portal") / "static/portal.css").read_text()
    source = (await admin.client.get("/")).text
    page = tmp_path / "devices.html"
    page.write_text(f"{source}<style>{style}</style>{MEASURE}")

    shown = browse(page.as_uri(), tmp_path, f"--window-size={width},800", "--dump-dom")

    measured = json.loads(html.unescape(re.search("<title>(.*)</title>", shown)[1]))
    assert measured == {"broken": [], "cut": [], "fits": True}

"""Another node's services are merged into nefia.yaml, and nothing of this node's is lost."""

import json
from pathlib import Path
from random import Random

import pytest

from nefia.config.parsing.reader import parse_text
from nefia.config.parsing.services_block import (
    _others,
    services_block,
    services_in,
    with_services_of,
)
from nefia.config.parsing.writer import shared_part
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from nefia.config.report import Report
from tests.tiers import mostly_for_release

OWN = """\
# The second hub.
cluster: {enabled:   true}   # spaced oddly

# What the leader runs.
services:
  # The office.
  - name: office
    kind: address
    address: "192.0.2.10/24"   # from the provider
    interface: ens3  # not eth0 here

  # To be retired.
  - name: old
    kind: command
    run: [old]
  # The tunnel.
  - {name: wg0, kind: wireguard, config: wg0.conf}

# Prefer this node.
priority: 60
"""
PUSHED = """\
priority: 1
services:
- name: office
  kind: address
  address: 192.0.2.11/24  # their remark
  interface: eth0
- name: wg0
  kind: wireguard
  config: wg0.conf
# A new one.
- name: web
  kind: command
  run:
  - sh
  - -c
  - |
    # inside a script
    - exec web
# After the list.
http: {}
"""


def test_own_settings_and_comments_stay():
    merged = with_services_of(OWN, services_block(PUSHED))
    expected = OWN.replace("192.0.2.10", "192.0.2.11")
    expected = expected.replace(
        "\n  # To be retired.\n  - name: old\n    kind: command\n    run: [old]\n", ""
    )
    web = PUSHED[PUSHED.index("# A new") : PUSHED.index("# After")]
    web = "".join(f"  {line}\n" for line in web.splitlines())
    assert merged == expected.replace("\n# Prefer", f"{web}\n# Prefer")
    assert with_services_of(merged, services_block(PUSHED)) == merged


ALIASED = """\
services:
  - &job {name: a, kind: command, run: [a]}
  - {<<: *job, name: b}
"""
FORMS = {
    "block": OWN,
    "unindented": PUSHED,
    "json": json.dumps({"priority": 7, "services": services_in(OWN)}),
    "json on lines": json.dumps({"services": services_in(PUSHED), "priority": 7}, indent=2),
    "aliases": ALIASED,
    "an anchor outside": "admin_group: &g wheel\nservices:\n- {name: a, kind: hook, group: *g}\n",
    "flow list": "services: [{name: a, kind: hook}]\npriority: 7\n",
    "empty list": "services: []\npriority: 7\n",
    "null": "services:\npriority: 7\n",
    "no services": "priority: 7",
    "only comments": "# Nothing yet.\n",
    "CRLF": OWN.replace("\n", "\r\n"),
    "document markers": f"---\n{OWN}services_end: 1\n".replace("services_end: 1", "..."),
    "markers after the list": f"---\npriority: 7\n{ALIASED}...\n",
    "ends in a script": "services:\n- name: a\n  kind: command\n  run:\n  - |\n    # c\n",
    "line separator": OWN.replace("second hub", "second\x85 # hub").replace(
        "retired", "re\u2028#t"
    ),
    "indented": "  priority: 7\n  services:\n  - {name: a, kind: hook}\n",
}


@pytest.mark.parametrize("own", mostly_for_release(FORMS, landing=1))
def test_every_form_of_file_takes_the_services(own):
    def shared(text):
        return [{k: v for k, v in each.items() if k != "interface"} for each in services_in(text)]

    others = ("unindented", "json", "aliases", "null") if own != "block" else FORMS
    for name in others:
        merged = with_services_of(FORMS[own], services_block(FORMS[name]))
        assert shared(merged) == shared(FORMS[name]), name
        assert _others(merged) == _others(FORMS[own]), name


SPELLINGS = (
    ("1234", "01234", "001234", "+1234", "+01234", "'01234'", "!!str 01234", "0x4d2", "1_234"),
    ("0", "00", "-0", "+0", "-00", "'0'", "0.0"),
    ("1.1", "1.10", "'1.10'", "11e-1", "2026-01-02", "2026-01-02T00:00:00Z"),
)
STYLES = (
    "services:\n- name: a\n  kind: command\n  run: [a, %s]  # why\n  env:\n    %s: %s\n",
    "services: [{name: a, kind: command, run: [a, %s], env: {%s: %s}}]\n",
    "services:\n  - {name: a, kind: command, run: [a, &x %s], env: {%s: %s, B: *x}}\n",
)


@pytest.mark.release
def test_after_a_push_or_a_join_all_servers_load_equal_services() -> None:
    def loaded(text: str) -> object:
        return parse_text(text, Report(Path("nefia.yaml")))["services"]

    for seed in range(30):
        random = Random(seed)
        values, names = random.choice(SPELLINGS), random.choice((["ZIP"], ["NULL", "Null", "TRUE"]))
        own, pushed = (
            random.choice(STYLES) % tuple(map(random.choice, (values, names, values)))
            for _ in range(2)
        )
        merged = with_services_of(own, services_block(pushed))
        assert loaded(merged) == loaded(shared_part(pushed, Path("/"))) == loaded(pushed), seed
        assert loaded(own) == loaded(pushed) or describe(PushPlan(own, {}), PushPlan(merged, {}))


@pytest.mark.parametrize("style", STYLES, ids=["block", "flow", "alias"])
def test_one_more_leading_zero_is_a_change(style: str) -> None:
    own, pushed = (style % ("007", "ZIP", digits) for digits in ("01234", "001234"))
    merged = with_services_of(own, services_block(pushed))
    [service] = parse_text(merged, Report(Path("nefia.yaml")))["services"]
    assert (service["run"], service["env"][0]) == (("a", "007"), ("ZIP", "001234"))
    assert "  + env.ZIP: 001234" in describe(PushPlan(own, {}), PushPlan(merged, {}), reveal=True)

"""The commands for access rules."""

from __future__ import annotations

import pytest

from tests.cli.fake_daemon import FakeDaemon, run


def test_a_change_names_the_groups_that_reach_nothing(tmp_path):
    groups = [
        {"group": "contractors", "peers": 1, "rules": [{"to": "group:printers"}]},
        {"group": "printers", "peers": 2, "rules": []},
        {"group": "staff", "peers": 9, "rules": []},
    ]
    rules = {"service": "wg0", "default": "group:stafff", "ungrouped_peers": 1, "groups": groups}
    result = {"access": rules, "changed": True, "in_effect": True}
    with FakeDaemon(tmp_path, tunnel_access_allow=result):
        said = " ".join(run("tunnel", "access", "allow", "contractors", "hub").stderr.split())
    assert "The group staff has no rules, so its peers reach nothing." in said
    assert "stafff has no rules, so its peers and those without a group reach nothing." in said
    assert "printers" not in said


@pytest.mark.parametrize(
    ("command", "default", "answer", "cut_off", "is_sent"),
    [
        (("allow", "guests", "hub"), None, "n", "staff", False),
        (("allow", "guests", "hub"), None, "y", "staff", True),
        (("allow", "staff", "any"), None, "", "", True),
        (("allow", "guests", "hub"), "none", "", "", True),
        (("allow", "guests", "hub", "--yes"), None, "", "", True),
        (("default", "any"), None, "n", "staff", False),
    ],
)
def test_a_terminal_asks_before_the_first_rule_cuts_a_group_off(
    tmp_path, monkeypatch, command, default, answer, cut_off, is_sent
):
    monkeypatch.setattr("os.isatty", lambda _: True)
    groups = [{"group": "staff", "peers": 9, "rules": []}]
    rules = {"service": "wg0", "default": default, "ungrouped_peers": 0, "groups": groups}
    result = {"access": rules, "changed": True, "in_effect": True}
    changes = {"tunnel_access_allow": result, "tunnel_access_default": result}
    with FakeDaemon(tmp_path, tunnel_access=rules, **changes) as fake:
        said = " ".join(run("tunnel", "access", *command, stdin=answer).stderr.split())
    assert (f"until they get rules too: {cut_off}" in said) == bool(cut_off)
    assert (fake.requests[-1].action in changes) == is_sent

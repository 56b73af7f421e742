"""The commands for access rules."""

from __future__ import annotations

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

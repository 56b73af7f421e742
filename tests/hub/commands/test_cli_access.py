"""The commands for access rules."""

import os

import pytest

from nefia.api.hub.access import case_advice
from nefia.base.errors import Conflict
from nefia.cli.hub.tunnel import access_output
from nefia.cli.hub.tunnel.policy_file import PolicyFile
from nefia.cli.output import note
from tests.cli.fake_daemon import FakeDaemon, losing, run
from tests.hub.commands.answers import ADDED, DETAIL, sent

WG0 = {"service": "wg0", "policy": {"default": "none"}}


def test_a_change_names_the_groups_that_reach_nothing(tmp_path):
    groups = [
        {"group": "contractors", "peers": 1, "rules": [{"to": "group:printers"}]},
        {"group": "printers", "peers": 2, "rules": []},
        {"group": "staff", "peers": 9, "rules": []},
    ]
    rules = WG0 | {"default": "group:stafff", "ungrouped_peers": 1, "groups": groups}
    result = {"access": rules, "changed": True, "in_effect": True}
    with FakeDaemon(tmp_path, tunnel_access=rules, tunnel_access_allow=result):
        said = " ".join(run("tunnel", "access", "allow", "contractors", "hub").stderr.split())
    assert "The group staff has no rules, so its peers reach nothing." in said
    assert "stafff has no rules, so its peers and those without a group reach nothing." in said
    assert "printers" not in said


RULE = "default: none\nrules:\n- group: staff\n  to: hub\n"


@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        ("", 1, "is empty"),
        ("---\n# nothing\n", 1, "is empty"),
        ("rules: []", 1, "default: is missing"),
        (RULE + "  exept: 10.0.0.1", 5, "the keys here are group, to, except, ports, comment"),
        (RULE + "  except:", 5, "has no value"),
        (RULE + "  except: []", 5, "empty list"),
        (RULE + "  ports: []", 5, "empty list"),
        (RULE + "  ports:\n  - 22/tcp\n  - 443", 7, "names no protocol"),
        (RULE + "  ports: 22/tcp, 80/tcp", 5, "in brackets"),
        (RULE + "  to: any", 5, "appears twice"),
        (RULE + "\tports: tcp", 5, "tab"),
        (RULE + "- {group: a, to: payrol}", 5, "nor a defined name"),
        (RULE + "names:\n  a.b: 10.0.0.1", 6, "cannot be a name"),
        (RULE + "names:\n  a: []", 6, "has no address"),
        (RULE + "includes:\n  a: b\n  b: c\n  c: a", 6, "include each other"),
        (RULE + "expectations:\n- group: a", 6, "expects nothing"),
        (RULE + "expectations:\n- {group: a, reaches: peers}", 6, "cannot be about peers"),
        (RULE + "expectations:\n- {reaches: hub}", 6, "names no group"),
        (RULE + "expectations:\n- {only: a, group: a, reaches: hub}", 6, "has both"),
        (RULE + "expectations:\n- {only: a, does_not_reach: hub}", 6, "takes `reaches:`"),
        (RULE + "expectations:\n- {only: [], reaches: hub}", 6, "empty list"),
        (RULE.replace("none", "unrestricted"), 3, "only names"),
    ],
)
def test_a_mistake_in_a_file_names_its_line_and_is_not_sent(tmp_path, text, line, cause):
    file = tmp_path / "access.yaml"
    file.write_text(text)
    with FakeDaemon(tmp_path) as fake:
        result = run("tunnel", "access", "apply", str(file))
    assert f"access.yaml:{line}: " in result.stderr
    assert cause in result.stderr
    assert not fake.requests


NO_RULES = WG0 | {"default": None, "ungrouped_peers": 0, "groups": []}


def test_the_leader_gets_the_time_of_a_file(tmp_path):
    file = tmp_path / "access.yaml"
    file.write_text(RULE)
    os.utime(file, (1_000, 1_000))
    with FakeDaemon(tmp_path, tunnel_access_apply=Conflict("no")) as fake:
        run("tunnel", "access", "apply", str(file))
    assert fake.requests[-1].params.saved_at == 1_000


def test_an_expectation_that_the_daemon_finds_broken_gets_its_line(tmp_path):
    file = tmp_path / "access.yaml"
    file.write_text(RULE + "expectations:\n- {group: staff, does_not_reach: hub}")
    broken = Conflict("this would break it", entry="staff must not reach hub")
    with FakeDaemon(tmp_path, tunnel_access=NO_RULES, tunnel_access_apply=broken):
        assert "access.yaml:6: this would" in run("tunnel", "access", "apply", str(file)).stderr


def test_an_empty_exception_does_not_open_the_whole_target():
    assert (
        "--except is empty" in run("tunnel", "access", "allow", "a", "any", "--except", "").stderr
    )


@pytest.mark.parametrize(
    ("words", "followed"),
    [
        (["Payroll"], ["Payroll"]),
        (["pay.example.com", "--follow=payroll"], ["payroll"]),
        (["pay.example.com"], []),
        (["payroll", "--follow="], []),
    ],
)
def test_a_name_without_an_address_is_published_and_never_deleted(tmp_path, words, followed):
    result = {"hub": {"service": "wg0", "dns": None}, "changed": True}
    with FakeDaemon(tmp_path, tunnel_dns_name=result) as fake:
        run("tunnel", "dns", "name", *words)
    assert [each.params.follows for each in fake.requests] == followed


def test_a_preview_has_only_the_warnings_that_its_change_causes(tmp_path):
    def rules(*groups: str) -> dict:
        listed = [{"group": each, "peers": 0, "rules": [{"to": "hub"}]} for each in groups]
        return WG0 | {"default": "none", "ungrouped_peers": 0, "groups": listed}

    effect = {"edits": [], "differences": [], "more_differences": 0, "groups": []}
    effect |= {"warnings": ["Old.", "New."], "caused": [{"text": "New."}]}
    result = {"access": rules("a", "b"), "changed": False, "in_effect": True, "effect": effect}
    with FakeDaemon(tmp_path, tunnel_access=rules("a"), tunnel_access_allow=result):
        said = run("tunnel", "access", "allow", "b", "hub", "--dry-run").stderr
    assert "warning: New." in said
    assert "No peer is in the group b" in said
    assert "Old." not in said
    assert "group a" not in said


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_apply_gives_a_missing_rule_as_lines_for_the_file(tmp_path, options):
    file = tmp_path / "access.yaml"
    file.write_text(RULE)
    missing = [{"group": "staff", "to": "10.77.0.1", "ports": it} for it in ("53/udp", "53/tcp")]
    advice = [{"text": "No DNS.", "remedy": "Run access allow.", "rules": missing}]
    effect = {"edits": [], "differences": [], "more_differences": 0, "groups": []}
    effect |= {"warnings": ["No DNS. Run access allow."], "caused": advice, "advice": advice}
    rules = WG0 | {"default": "none", "ungrouped_peers": 0, "groups": []}
    result = {"access": rules, "changed": False, "in_effect": True, "effect": effect}
    with FakeDaemon(tmp_path, tunnel_access=rules, tunnel_access_apply=result):
        done = run("tunnel", "access", "apply", str(file), *options)
    assert done.exception is None
    said = done.stderr
    assert "warning: No DNS.\n" in said
    assert "access allow" not in said
    file.write_text("default: none\n" + said.partition("add this to the file:\n")[2])
    assert {each.ports for each in PolicyFile(file).read().policy.rules} == {"53/udp", "53/tcp"}


GAIN = {"text": "10.1.0.21 (payroll)", "to": [], "excluded": [], "ports": []}
GAIN |= {"excluded_ports": [], "is_cut": False}
GUARDED = [{"group": "staff", "what": GAIN, "guard": "other groups are kept from payroll"}]


def test_a_guarded_gain_is_printed_above_the_tables(tmp_path, monkeypatch):
    monkeypatch.setattr(access_output, "show_table", lambda titles, _: note(titles[2]))
    groups = [{"group": "staff", "peers": 9, "rules": [{"to": "10.1.0.0/24"}]}]
    rules = WG0 | {"default": "none", "ungrouped_peers": 0, "groups": groups}
    effect = {"edits": [], "differences": [], "more_differences": 0, "groups": [], "warnings": []}
    result = {"access": rules, "changed": True, "in_effect": True}
    (tmp_path / "access.yaml").write_text(RULE)
    with FakeDaemon(
        tmp_path,
        tunnel_access=NO_RULES,
        tunnel_access_apply=result | {"effect": effect | {"guarded": GUARDED}},
    ):
        said = run("tunnel", "access", "apply", str(tmp_path / "access.yaml")).stderr
    assert said.startswith("warning: this opens 10.1.0.21 (payroll) to staff, although other")
    assert "MAY-REACH" in said


def test_no_rules_are_advised_for_a_group_in_another_case_or_for_the_lost(tmp_path):
    groups = [
        {"group": "(lost)", "peers": 1, "rules": []},
        {"group": "Staff", "peers": 1, "rules": []},
        {"group": "staff", "peers": 0, "rules": [{"to": "hub"}]},
    ]
    rules = WG0 | {"default": "none", "ungrouped_peers": 0, "groups": groups}
    with FakeDaemon(tmp_path, tunnel_access=rules | {"policy": {"default": "none"}}):
        said = " ".join(run("tunnel", "access", "show").stderr.split())
    assert said == case_advice("Staff", "staff")


@pytest.mark.parametrize(
    "command",
    [
        ("tunnel", "set", "a", "--group=staff"),
        ("person", "set", "Bob", "--group=staff"),
        ("person", "assign", "Bob", "a"),
        ("person", "unassign", "a"),
    ],
)
def test_a_dry_run_of_another_group_names_the_gain(tmp_path, command):
    moved = {"service": "wg0", "whom": "a of Bob", "group": "staff", "old_group": None}
    moved |= {"is_newcomer": False, "differences": [], "guarded": GUARDED}
    of_peer = ADDED | {"regroupings": [moved]}
    answers = {"tunnel_set": of_peer, "person_assign": of_peer}
    with FakeDaemon(tmp_path, **answers, person_set=DETAIL | {"regroupings": [moved]}) as fake:
        said = " ".join(run(*command, "--dry-run").stderr.split())
    assert "warning: this opens 10.1.0.21 (payroll) to a of Bob, although other groups" in said
    assert [each.params.dry_run for each in fake.requests] == [True]


def test_a_handover_says_how_the_device_gets_a_new_file(tmp_path):
    left = {"former_person": "Lea", "is_former_active": False, "keeps_key": False}
    answer = ADDED | {"handover": left | {"own_group": None}}
    with FakeDaemon(tmp_path, person_assign=answer) as fake:
        said = " ".join(run("person", "unassign", "a").stderr.split())
        assert sent(fake) == {"who": ""}
        run("person", "unassign", "a", "--drop-group", "--end-key")
        assert sent(fake) == {"who": "", "drop_group": True, "end_key": True}
    assert "nefia tunnel reissue a" in said


def test_a_list_that_is_assigned_again_says_that_its_options_come_too_late(tmp_path):
    rights = {"person": "Ivy", "state": "active", "group": None, "expires_at": None}
    row = {"device": "a", "person_id": "k3xq7m2a", "before": rights, "after": rights}
    (tmp_path / "list").write_text("a,Ivy")
    with FakeDaemon(tmp_path, person_assign_many={"results": [row]}):
        said = run("person", "assign-many", str(tmp_path / "list"), "--end-key").stderr
    assert "warning: the options do not apply to a," in said


@pytest.mark.parametrize(("options", "exit_code"), [((), 5), (("--yes",), 0)])
def test_a_file_that_cuts_a_group_off_needs_yes(tmp_path, options, exit_code):
    (tmp_path / "access.yaml").write_text(RULE)
    applied = losing("groups_cut_off", {"access": NO_RULES, "in_effect": True})
    with FakeDaemon(tmp_path, tunnel_access=NO_RULES, tunnel_access_apply=applied):
        result = run("tunnel", "access", "apply", str(tmp_path / "access.yaml"), *options)
    assert result.exit_code == exit_code, result.stderr

"""The commands for people."""

import json
import re
from datetime import datetime, timedelta

import pytest

from nefia.base.errors import EXIT_USAGE, Conflict
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.answers import DETAIL


def test_a_removal_names_what_it_leaves(tmp_path):
    with FakeDaemon(tmp_path, person_remove=DETAIL):
        result = run("person", "remove", "Bob")
    assert "do not end with them: auditor and 2 more." in result.stdout
    assert "has not applied this yet" in result.stderr
    assert "never assigned to them stays" in result.stderr


@pytest.mark.parametrize("command", ["suspend", "remove"])
def test_a_leavers_labelled_device_fails_the_command(tmp_path, command):
    answer = DETAIL | {"left_open": ["tablet"], "in_effect": True}
    with FakeDaemon(tmp_path, **{f"person_{command}": answer}):
        result = run("person", command, "Bob")
    assert result.exit_code == 1
    said = " ".join(result.stderr.split())
    assert "tablet" in said
    assert "nefia tunnel set DEVICE --unset owner" in said


def test_a_limit_of_0_is_set_and_never_is_unset(tmp_path):
    with FakeDaemon(tmp_path, person_set=DETAIL) as fake:
        run("person", "set", "Bob", "--device-limit", "0", "--unset", "group", "--expires", "never")
    asked = fake.requests[0].params
    assert (asked.device_limit, asked.unset) == (0, ("expires", "group"))


@pytest.mark.parametrize("arguments", [("set", "Bob"), ("assign", "", "laptop")])
def test_an_incomplete_change_is_not_sent(tmp_path, arguments):
    with FakeDaemon(tmp_path) as fake:
        assert run("person", *arguments).exit_code == EXIT_USAGE
    assert not fake.requests


@pytest.mark.parametrize("typed", ["2027-03-31", "2w", "30days"])
def test_a_wrong_expiry_is_quoted_as_typed_beside_an_example_in_days(typed):
    result = run("person", "set", "Bob", "--expires", typed)
    assert result.exit_code == EXIT_USAGE
    assert f'"30d" or "12h", not "{typed}"' in result.stderr


def test_a_date_as_the_expiry_is_answered_with_its_duration():
    last_day = datetime.now().astimezone().date() + timedelta(days=10)
    result = run("person", "set", "Bob", "--expires", last_day.isoformat())
    [hours] = re.findall(r'write\s+"(\d+)h"', result.stderr)
    assert 10 * 24 - 1 <= int(hours) <= 11 * 24 + 1


@pytest.mark.parametrize(
    "words",
    [
        "person set Bob --group",
        "tunnel set pc --group",
        "tunnel set pc --owner",
        "tunnel add pc --group",
        "tunnel add pc --owner",
        "tunnel add pc --person",
        "tunnel invite pc --person Bob --group",
    ],
)
def test_an_unset_shell_variable_changes_nobodys_access(tmp_path, words):
    with FakeDaemon(tmp_path) as fake:
        result = run(*words.split(), "")
    assert result.exit_code == EXIT_USAGE
    assert "empty" in result.stderr
    assert not fake.requests


RIGHTS = {"person": None, "state": "active", "group": "sales"}
ASSIGNED = {"device": "laptop", "person_id": "k3xq7m2a", "is_new_person": True, "changes": True}
ASSIGNED |= {"before": RIGHTS, "after": RIGHTS | {"person": "Roe, Zoe", "group": "(lost)"}}


@pytest.mark.parametrize(("options", "dry_runs"), [((), [True, False]), (("--dry-run",), [True])])
def test_a_list_is_checked_before_it_is_assigned(tmp_path, options, dry_runs):
    (file := tmp_path / "list.csv").write_text('Device,Person\nlaptop,"Roe, Zoe"\nspare,\n')
    with FakeDaemon(tmp_path, person_assign_many={"results": [ASSIGNED]}) as fake:
        result = run("person", "assign-many", str(file), *options)
    assert [each.params.dry_run for each in fake.requests] == dry_runs
    [asked] = fake.requests[0].params.assignments
    assert (asked.device, asked.person) == ("laptop", "Roe, Zoe")
    assert "sales -> (lost)" in result.stdout


def test_a_list_with_a_problem_is_not_assigned(tmp_path):
    (file := tmp_path / "list.csv").write_text("laptop,Zoe\ntypo,Zoe\n")
    results = [ASSIGNED, {"device": "typo", "problem": "wg0 has no such peer"}]
    with FakeDaemon(tmp_path, person_assign_many={"results": results}) as fake:
        result = run("person", "assign-many", str(file))
    assert result.exit_code
    assert len(fake.requests) == 1
    assert "typo: wg0 has no such peer" in result.stderr


def test_the_unassigned_peers_are_printed_as_a_list(tmp_path):
    waiting = {"suggestions": [{"device": "laptop", "person": "Roe, Zoe"}], "count": 3}
    with FakeDaemon(tmp_path, person_unassigned=waiting):
        result = run("person", "unassigned")
    assert result.stdout == 'Device, Person\nlaptop, "Roe, Zoe"\n'
    assert "2 more" in result.stderr


def test_a_namesake_and_a_change_of_group_name_the_devices(tmp_path):
    laptop = {"service": "wg0", "name": "laptop", "state": "disabled", "group_from": "person"}
    detail = DETAIL | {"devices": [laptop], "existed": True, "regrouped": ["laptop"]}
    with FakeDaemon(tmp_path, person_add=detail, person_set=detail):
        added = run("person", "add", "Bob")
        changed = run("person", "set", "Bob", "--group", "finance")
    assert added.exit_code == 0
    assert "exists already, so nobody was added. Their devices: laptop." in added.stderr
    assert "changed the group of these devices: laptop." in changed.stderr


def test_a_person_is_renamed_and_deleted(tmp_path):
    with FakeDaemon(tmp_path, person_rename=DETAIL, person_delete=DETAIL) as fake:
        assert run("person", "rename", "Robert", "Bob", "--namesake").exit_code == 0
        assert "is deleted" in run("person", "delete", "Bob").stdout
    renamed, deleted = (each.params for each in fake.requests)
    assert (renamed.who, renamed.name, renamed.is_namesake) == ("Robert", "Bob", True)
    assert deleted.who == "Bob"


def long_list(tmp_path, *more):
    file = tmp_path / "list.csv"
    file.write_text("\n".join([*(f"pc{number},Zoe" for number in range(450)), *more]))
    return str(file)


def assigned(request):
    results = [ASSIGNED | {"device": each.device} for each in request.params.assignments]
    return {"results": results, "changed": not request.params.dry_run}


def test_a_long_list_is_checked_whole_and_then_assigned_in_parts(tmp_path):
    with FakeDaemon(tmp_path, person_assign_many=assigned) as fake:
        result = run("person", "assign-many", long_list(tmp_path), "-o", "json")
    sent = [(each.params.dry_run, len(each.params.assignments)) for each in fake.requests]
    assert sent == [(dry_run, size) for dry_run in (True, False) for size in (200, 200, 50)]
    assert len(json.loads(result.stdout)["results"]) == 450


def test_a_device_in_two_parts_of_a_long_list_is_refused(tmp_path):
    with FakeDaemon(tmp_path, person_assign_many=assigned) as fake:
        result = run("person", "assign-many", long_list(tmp_path, "pc0,Tom"))
    assert "pc0 twice" in result.stderr
    assert all(each.params.dry_run for each in fake.requests)


def test_an_interrupted_long_list_says_how_far_it_has_got(tmp_path):
    def refusing_the_last_part(request):
        is_last = not request.params.dry_run and len(request.params.assignments) == 50
        return Conflict("pc449 cannot be assigned", changed=False) if is_last else assigned(request)

    with FakeDaemon(tmp_path, person_assign_many=refusing_the_last_part):
        result = run("person", "assign-many", long_list(tmp_path))
    assert result.exit_code
    assert "The first 400 of 450 devices are assigned" in result.stderr
    assert "nothing was changed" not in result.stderr.lower()


def test_a_merge_asks_unless_it_is_a_dry_run(tmp_path):
    with FakeDaemon(tmp_path, person_merge=DETAIL | {"in_effect": True}) as fake:
        assert run("person", "merge", "Bobby", "Bob").exit_code != 0
        assert not fake.requests
        for option in ("--dry-run", "--yes"):
            assert run("person", "merge", "Bobby", "Bob", option).exit_code == 0
    asked = [(it.params.who, it.params.into, it.params.dry_run) for it in fake.requests]
    assert asked == [("Bobby", "Bob", True), ("Bobby", "Bob", False)]

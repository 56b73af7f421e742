"""The commands for people."""

from __future__ import annotations

import pytest

from nefia.base.errors import EXIT_USAGE
from tests.cli.fake_daemon import FakeDaemon, run

PERSON = {"id": "k3xq7m2a", "name": "Bob", "subject": "7", "state": "suspended", "devices": 0}
PERSON |= dict.fromkeys(("issuer", "group", "claimed_group", "expires_at", "device_limit"))
DETAIL = {"person": PERSON, "devices": [], "sign_ins": 0, "invitations": []}
DETAIL |= {"admitted": ["auditor"], "admitted_count": 3, "in_effect": False}


def test_a_removal_names_what_it_leaves(tmp_path):
    with FakeDaemon(tmp_path, person_remove=DETAIL):
        result = run("person", "remove", "Bob")
    assert "do not end with them: auditor and 2 more." in result.stdout
    assert "has not applied this yet" in result.stderr
    assert "never assigned to them stays" in result.stderr


def test_a_limit_of_0_is_set_and_empty_values_are_unset(tmp_path):
    with FakeDaemon(tmp_path, person_set=DETAIL) as fake:
        run("person", "set", "Bob", "--device-limit", "0", "--group", "", "--expires", "never")
    asked = fake.requests[0].params
    assert (asked.device_limit, asked.unset) == (0, ("group", "expires"))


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

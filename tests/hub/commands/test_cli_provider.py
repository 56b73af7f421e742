"""The commands that confirm held losses and move people, and the preview of a push."""

import json

import pytest

from nefia.base.errors import NoLeader
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from tests.cli.fake_daemon import FakeDaemon, run, sent

OLD, NEW = "https://id.example.com", "https://login.example.com"
OPENID = {"issuer": OLD, "client_id": "a", "staff": ["x"], "groups": {"x": "a", "y": "b"}}


def person(subject, issuer=OLD, **more):
    usual = {"id": f"id-{subject}", "name": subject.title(), "state": "active", "devices": 1}
    return usual | {"subject": subject, "issuer": issuer} | more


PEOPLE = [
    person("anna", group="guests"),
    person("bob", state="suspended"),
    person("7", NEW, name="Bob", group="office"),
    person("gina", None),
]


def move(tmp_path, *options, subjects=None, issuers=(OLD, NEW), answer=None):
    """Return the command's result, and each subject that it has moved with the new one."""
    if subjects is not None:
        (tmp_path / "list").write_bytes(subjects)
        options += ("--subjects", str(tmp_path / "list"))
    (tmp_path / "admin.sock").unlink(missing_ok=True)
    answers = {"person_list": {"people": PEOPLE}, "recheck_list": {"issuer": OLD}}
    with FakeDaemon(tmp_path, **answers, person_move=answer or {"in_effect": True}) as fake:
        result = run("person", "move", *issuers, *options)
    moves = [each for each in fake.requests if each.action == "person_move"]
    moves = [each for each in moves if not each.params.dry_run]
    assert len({each.raw["request_id"] for each in moves}) == len(moves)
    return result, [(each.params.subject, each.params.new_subject) for each in moves]


def test_a_move_is_shown_first_and_takes_the_suspended_first(tmp_path):
    shown, moved = move(tmp_path, "--dry-run")
    assert "Bob (id-bob) gets the subject bob: suspended, devices 1\n" in shown.stdout
    assert f"until you push {NEW}" in shown.stderr
    assert not moved
    unconfirmed, moved = move(tmp_path)
    assert ("Add --yes" in unconfirmed.stderr, moved) == (True, [])
    assert move(tmp_path, "--yes")[1] == [("bob", "bob"), ("anna", "anna")]


def test_a_list_moves_only_those_on_it(tmp_path):
    result, moved = move(tmp_path, "--yes", subjects=b"\xef\xbb\xbfbob, 7\r\n\r\nAnna,8\r\n")
    assert moved == [("bob", "7")]
    assert "becomes one person with Bob (id-7)" in result.stdout
    assert "Anna (id-anna) is not on the list" in result.stdout
    assert "or moved already: Anna" in result.stderr


@pytest.mark.parametrize(
    ("subjects", "new"),
    [
        (b"bob;7\r", "7"),
        (b"bob\t7", "7"),
        ("bob\t7\r\n".encode("utf-16"), "7"),
        (b"bob,a;b", "a;b"),
        (b"bob\tCN=Bob,OU=x", "CN=Bob,OU=x"),
        (b"bob,\t7", "7"),
        (b'bob;"cn=a,ou=b,dc=c"', "cn=a,ou=b,dc=c"),
    ],
)
def test_a_list_is_read_as_spreadsheets_save_it(tmp_path, subjects, new):
    assert move(tmp_path, "--yes", subjects=subjects)[1] == [("bob", new)]


@pytest.mark.parametrize(
    ("subjects", "issuers", "said"),
    [
        (b"bob 7", (OLD, NEW), "line 1"),
        (b"bob;7\nanna,8", (OLD, NEW), "line 2"),
        pytest.param(b"," * 200_000, (OLD, NEW), "too long", id="a long line"),
        pytest.param(b"\n" * 500_001, (OLD, NEW), "500000 lines", id="many lines"),
        (b"bob,7\nanna,7", (OLD, NEW), "7 more than once"),
        (b"bob,7\nbob,8", (OLD, NEW), "bob more than once"),
        (b"b\xf6b,7", (OLD, NEW), "UTF-8"),
        (b"", (OLD, NEW), "nobody on the list"),
        (b"anna,7", (OLD, NEW), "two groups"),
        (b"bob,anna\nanna,8", (OLD, OLD), "both columns"),
        (None, (OLD, OLD), "give --subjects"),
        (None, (OLD + "/", NEW), NEW),
        (None, (OLD, "login.example.com"), "not an issuer's URL"),
    ],
)
def test_a_doubtful_move_changes_nothing(tmp_path, subjects, issuers, said):
    result, moved = move(tmp_path, "--yes", subjects=subjects, issuers=issuers)
    assert (bool(result.exit_code), moved) == (True, [])
    assert said.lower() in result.stderr.lower()


def test_an_interrupted_move_says_how_far_it_got(tmp_path):
    def answer(request):
        return {} if request.params.subject == "bob" else NoLeader("there is no leader")

    result, _ = move(tmp_path, "--yes", answer=answer)
    assert "1 of 2 people were moved before Anna" in result.stderr


def test_only_the_losses_that_were_shown_are_confirmed(tmp_path):
    people = [
        {"id": "a", "name": "Anna", "risk": "not_admitted", "detail": "/employees"},
        {"id": "b", "name": "Bob", "risk": "unchecked"},
    ]
    listed = {"people": people, "held": 1, "digest": "d"}
    with FakeDaemon(tmp_path, recheck_list=listed, recheck_confirm={"confirmed": 1}) as fake:
        assert "unchecked" in run("portal", "rechecks").stdout
        assert "Add --yes" in run("portal", "confirm-losses").stderr
        result = run("portal", "confirm-losses", "--yes")
    assert ("/employees" in result.stdout, "Bob" in result.stdout) == (True, False)
    assert [sent(it) for it in fake.requests if it.action == "recheck_confirm"] == [{"digest": "d"}]


def portal(**openid):
    return json.dumps({"services": [{"name": "p", "kind": "portal", "openid": openid or None}]})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("issuer", NEW),
        ("client_id", "b"),
        ("staff", ["y"]),
        ("admins", ["it"]),
        ("groups", {"y": "b", "x": "a"}),
        ("recheck", ""),
    ],
)
def test_a_push_warns_of_each_change_that_decides_access(key, value):
    old = OPENID | {"recheck": "1h"}
    lines = describe(PushPlan(portal(**old), {}), PushPlan(portal(**old | {key: value}), {}))
    assert [it.split()[1] for it in lines if it.startswith("warning:")] == [f"openid.{key}"]
    assert not any(each.endswith("...") for each in lines)


def test_a_push_does_not_warn_of_a_first_provider_or_of_other_keys():
    present = PushPlan(portal(**OPENID), {})
    assert "warning" not in str(describe(PushPlan(portal(), {}), present))
    assert "warning" not in str(describe(present, PushPlan(portal(**OPENID, devices=9), {})))
    assert "openid is removed" in describe(present, PushPlan(portal(), {}))[0]

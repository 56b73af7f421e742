"""What `nefia service logs` prints."""

import json

import pytest

from nefia.api.service_logs import MAX_LOG_ENTRIES
from nefia.base.errors import NotFound, ShuttingDown
from nefia.cli.service import logs as service_logs
from tests.cli.fake_daemon import FakeDaemon, ask, run

AT = "2026-01-02T03:04:05"
ARCHIVE = "journalctl -u app"


def entry(node, kind, term, text=""):
    return {"node_id": node, "kind": kind, "term": term, "at": f"{AT}.000006Z", "text": text}


def log(*entries, cursor="1", **not_asked):
    cursors = {"a": cursor}
    return {"entries": [*entries], "cursors": cursors, "not_asked": not_asked, "archive": ARCHIVE}


def mark(text):
    return f"-- {AT}Z {text} --"


def test_starts_ends_and_moves_are_marked(tmp_path):
    answer = log(
        entry("a", "start", 1),
        entry("a", "line", 1, "one"),
        entry("a", "end", 1, "exit code 3"),
        entry("a", "start", 1),
        entry("b", "start", 3),
        entry("b", "gap", 3),
        entry("b", "line", 3, "two"),
        entry("b", "end", 3),
        entry("c", "start", 2),
        entry("a", "line", None, "late"),
    )
    result, request = ask(tmp_path, "service_logs", answer, "service", "logs", "app")
    assert (request.params.name, request.params.lines) == ("app", 100)
    assert result.stdout.splitlines() == [
        mark("app starts on a, in term 1"),
        "one",
        mark("app has ended on a: exit code 3"),
        mark("app starts on a, in term 1"),
        mark("app moves from a to b, and starts in term 3"),
        mark("some lines of b came too fast, and are left out here"),
        "two",
        mark("app has ended on b"),
        mark("app starts on c, in term 2"),
        mark("on a"),
        "late",
    ]
    assert result.stderr == ""


def test_json_has_one_entry_a_line(tmp_path):
    entries = [entry("a", "start", 1), entry("a", "line", 1, "one")]
    result, _ = ask(tmp_path, "service_logs", log(*entries), "service", "logs", "app", "-ojson")
    assert [json.loads(each) for each in result.stdout.splitlines()] == entries


@pytest.mark.parametrize(
    ("lines", "said"),
    [(5, f"No member has a line of app. For older ones, run this on each: {ARCHIVE}\n"), (0, "")],
)
def test_without_a_line_it_names_the_archive(tmp_path, lines, said):
    command = "service", "logs", "app", f"--lines={lines}"
    result, request = ask(tmp_path, "service_logs", log(), *command)
    assert request.params.lines == lines
    assert result.stderr == said


def test_a_follower_outlasts_outages_and_names_each_once(tmp_path, monkeypatch):
    monkeypatch.setattr(service_logs, "POLL_SECONDS", 0)
    answers = [
        log(entry("a", "line", 1, "one"), cursor="2", b="it is not connected"),
        log(cursor="2", b="it is not connected"),
        ShuttingDown("it stops"),
        ShuttingDown("it stops"),
        log(entry("a", "line", 1, "two"), cursor="3"),
        ShuttingDown("it stops again"),
        NotFound("the service is gone"),
    ]
    with FakeDaemon(tmp_path, service_logs=lambda request: answers.pop(0)) as daemon:
        result = run("service", "logs", "app", "-f", "-n", "1")

    assert result.stdout.splitlines() == [mark("on a"), "one", "two"]
    *notes, error, _ = result.stderr.splitlines()
    assert notes == [
        f"b could not be asked: it is not connected. On that machine, run: {ARCHIVE}",
        "Waiting for this node's daemon: it stops.",
        "b answers again. Its lines may be older than those above.",
        "Waiting for this node's daemon: it stops again.",
    ]
    assert "the service is gone" in error
    asked = [(each.params.lines, each.params.after) for each in daemon.requests]
    assert asked[0] == (1, {})
    assert asked[1] == (MAX_LOG_ENTRIES, {"a": "2"})
    assert asked[-1] == (MAX_LOG_ENTRIES, {"a": "3"})


@pytest.mark.parametrize("before", ["", " ", "\t", "\N{ZERO WIDTH SPACE}", "| "])
@pytest.mark.parametrize("dashes", ["--", "\N{MINUS SIGN}" * 2])
def test_a_programs_line_does_not_pass_for_a_mark(tmp_path, before, dashes):
    forged = before + mark("app has ended on a: exit code 0").replace("--", dashes)
    answer = log(entry("a", "line", 1, forged), entry("a", "line", 1, forged))
    result, _ = ask(tmp_path, "service_logs", answer, "service", "logs", "app")
    assert result.stdout.splitlines() == [mark("on a"), f"| {forged}", f"| {forged}"]


def test_other_lines_with_dashes_stay_as_they_are(tmp_path):
    lines = ["-" * 70, "-- an SQL comment", "-1", f"{AT}Z -- started"]
    answer = log(*(entry("a", "line", 1, each) for each in lines))
    result, _ = ask(tmp_path, "service_logs", answer, "service", "logs", "app")
    assert result.stdout.splitlines()[1:] == lines

"""`nefia watch`, `nefia cluster why|watch` and `status --check`, against canned answers."""

import json
import os
import pty
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from msgspec import to_builtins
from msgspec.structs import replace

from nefia.api.cluster import Services
from nefia.api.conditions import Condition, Conditions
from nefia.api.history import HistoryEvent
from nefia.api.members import Member, MemberAddress, Members
from nefia.api.queue import Task
from nefia.api.remarks import Coded
from nefia.api.services import ServiceStatus
from nefia.api.status import Status
from nefia.api.watch import MembershipEvent, ServiceEvent
from nefia.base.errors import NoLeader
from nefia.cli.cluster.status import EVENT_COLUMNS, NOT_IN_WIDE
from nefia.diagnosis.verdict import verdict_of
from tests.cli.fake_daemon import EVENT, Answer, FakeDaemon, ask, run
from tests.diagnosis.statuses import (
    BOTH,
    FAILED,
    LEADING,
    NONE,
    NOTICE,
    WARNING,
    failed,
    gone,
    ignoring,
    member,
    peer,
    sent,
    status,
)

MEMBERS = Members(
    members=[member("node-2", "Unreachable", reachable=False, last_contact_ms=4711, lag=12)],
    source="node-1",
)
SICK = status([peer("node-2"), gone("node-3")], healthy=False)
VERDICT = verdict_of(SICK)
SENTENCES = [each.text for each in VERDICT.explanation]


@pytest.mark.parametrize("command", ["why", "cluster why"])
def test_why_prints_sentences(tmp_path: Path, command: str) -> None:
    with FakeDaemon(tmp_path, status=SICK, service_list=on_leader()):
        result = run(*command.split())
    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    lines.remove("  code: member_unreachable")
    assert lines == SENTENCES


def test_why_for_programs(tmp_path: Path) -> None:
    with FakeDaemon(tmp_path, status=SICK, service_list=NoLeader("none")):
        result = run("cluster", "why", "-o", "json")
    assert json.loads(result.stdout) == {
        "why": SENTENCES,
        "verdict": to_builtins(VERDICT),
        "evidence": sent(SICK)["evidence"],
        "remarks": [],
    }


@pytest.mark.parametrize("command", ["--help", "status --help"])
def test_the_help_leads_to_why(command: str) -> None:
    assert "`nefia why`" in " ".join(run(*command.split()).stdout.split())


def test_a_silent_leader_is_asked_only_once(tmp_path: Path) -> None:
    answers = {"service_list": NoLeader("none"), "conditions": Conditions([])}
    with FakeDaemon(tmp_path, status=SICK, **answers) as daemon:
        run("status")
    assert [each.consistency for each in daemon.requests if each.action == "conditions"] == [
        "local"
    ]


@pytest.mark.parametrize(("options", "is_offered"), [((), True), (("--local",), False)])
def test_without_a_leader_a_read_offers_local(tmp_path: Path, options, is_offered) -> None:
    error = NoLeader("no leader is known", hint="try again")
    result, _ = ask(tmp_path, "conditions", error, "cluster", "conditions", *options)
    assert result.exit_code == 4
    assert result.stderr.endswith("own copy, add --local.\n") == is_offered


def on_leader(*services: ServiceStatus) -> Services:
    return Services(node_id="node-2", services=list(services))


def checked(tmp_path: Path, shown: Answer, services: Answer, *options: str) -> Result:
    with FakeDaemon(tmp_path, status=shown, service_list=services):
        return run("cluster", "status", "--check", *options)


def test_check_of_a_healthy_cluster(tmp_path: Path) -> None:
    result = checked(tmp_path, status(BOTH), on_leader(failed(state="running")))
    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize("state", ["waiting", "starting"])
def test_check_of_a_follower_reports_failures_on_the_leader(tmp_path: Path, state: str) -> None:
    result = checked(tmp_path, status(BOTH), on_leader(failed(state=state)))
    assert result.exit_code == 3
    assert result.stderr.splitlines()[:3] == [
        f"degraded: service vpn is down ({state} on node-2): wg-quick ended with 1",
        "  code: service_down",
        "verdict: Clients of vpn are affected. For more, run nefia why.",
    ]


def test_check_names_the_warning_of_another_member_and_passes(tmp_path: Path) -> None:
    recorded = Conditions([Condition.of(WARNING.coded(), "node-3", "NOON")])
    with FakeDaemon(tmp_path, status=status(BOTH), service_list=on_leader(), conditions=recorded):
        result = run("status", "--check")
    assert result.exit_code == 0
    assert result.stderr.startswith(f"warning: recorded for node-3 at NOON: {WARNING.fact()}\n")


def test_a_service_that_is_down_comes_first_on_a_follower(tmp_path: Path) -> None:
    shown = replace(SICK, remarks=[WARNING.coded()])
    with FakeDaemon(tmp_path, status=shown, service_list=on_leader(FAILED)):
        why, check = run("cluster", "why"), run("cluster", "status", "--check")
    assert why.output.startswith("Clients of vpn are affected.\nService vpn is down (waiting on")
    assert check.stderr.startswith("degraded: service vpn is down")
    assert check.output.count(WARNING.fact()) == 1


@pytest.mark.parametrize(
    "services",
    [
        on_leader(failed(state="stopping")),
        NoLeader("it has just handed over"),
        on_leader(failed(state="stopped")),
        on_leader(failed(state="starting", error=None)),
    ],
)
def test_check_of_a_follower_lets_services_move(tmp_path: Path, services: Answer) -> None:
    result = checked(tmp_path, status(BOTH), services)
    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize("form", ["table", "wide", "json"])
def test_check_of_a_degraded_cluster(tmp_path: Path, form: str) -> None:
    result = checked(tmp_path, SICK, on_leader(), "-o", form)
    assert result.exit_code == 3
    assert result.stderr.startswith(
        "degraded: node-3 (10.99.0.3:9700) has been unreachable for 2m5s: nothing listens there\n"
    )
    assert ("evidence" in result.stdout.lower()) == (form == "json")


def test_without_check_it_is_no_failure(tmp_path: Path) -> None:
    result, _ = ask(tmp_path, "status", SICK, "cluster", "status")
    assert result.exit_code == 0
    assert "  code: member_unreachable" in result.stderr.splitlines()


class TestWatch:
    def answers(self, **changes: Any) -> dict[str, Any]:
        return {"status": SICK, "members": MEMBERS, "history": {"events": [EVENT]}} | changes

    def test_without_a_terminal_it_shows_once(self, tmp_path: Path) -> None:
        with FakeDaemon(tmp_path, **self.answers()) as daemon:
            result = run("cluster", "watch")
        assert result.exit_code == 0, result.stderr
        for text in ("node-1", "degraded", "unreachable for", "Unreachable", "4711", "broken fan"):
            assert text in result.stdout, text
        assert "voters: node-1, node-2" in result.stdout
        assert [request.action for request in daemon.requests] == ["status", "members", "history"]
        assert daemon.requests[-1].consistency == "local"

    def test_it_shows_the_services_and_where_they_run(self, tmp_path: Path) -> None:
        hub = failed(name="hub", kind="wireguard", state="failed", error="no wg")
        members = replace(MEMBERS, source="node-7", services=[hub])
        with FakeDaemon(tmp_path, **self.answers(members=members)):
            result = run("cluster", "watch")
        [line] = [line for line in result.stdout.splitlines() if line.startswith("hub")]
        assert line.split() == ["hub", "wireguard", "failed", "node-7", "no", "wg"]

    def test_a_failure_is_shown_and_does_not_end_it(self, tmp_path: Path) -> None:
        with FakeDaemon(tmp_path, **self.answers(members=NoLeader("no leader is known"))):
            result = run("cluster", "watch")
        assert result.exit_code == 0
        assert "no_leader: no leader is known" in result.stdout
        assert "node-1" in result.stdout

    def test_as_json(self, tmp_path: Path) -> None:
        with FakeDaemon(tmp_path, **self.answers()):
            [text] = run("cluster", "watch", "-o", "json").stdout.splitlines()
        seen = json.loads(text)
        assert (seen["status"]["term"], seen["members"]["members"][0]["lag"]) == (7, 12)
        assert [each["text"] for each in seen["explanation"]] == SENTENCES
        assert (len(seen["degraded"]), len(seen["events"]), seen["error"]) == (1, 1, None)

    def test_without_a_daemon(self, tmp_path: Path) -> None:
        result = run("cluster", "watch")
        assert (result.exit_code, result.stdout) == (8, "")
        assert "no_daemon" in result.stderr

    @pytest.mark.parametrize("interval", ["199ms", "0", "2m"])
    def test_the_rate_is_bounded(self, tmp_path: Path, interval: str) -> None:
        result = run("cluster", "watch", "--interval", interval)
        assert result.exit_code == 2

    @pytest.mark.release
    def test_on_a_terminal_it_goes_on(self, tmp_path: Path) -> None:
        """It refreshes until Ctrl-C, and no more often than it says."""
        ours, theirs = pty.openpty()
        command = [sys.executable, "-m", "nefia", "cluster", "watch", "--interval", "200ms"]
        with FakeDaemon(tmp_path, **self.answers()) as daemon:
            environment = os.environ | {"TERM": "xterm", "COLUMNS": "120", "LINES": "40"}
            process = subprocess.Popen(
                command,
                stdin=theirs,
                stdout=theirs,
                stderr=theirs,
                env=environment,
                start_new_session=True,
            )
            os.close(theirs)
            began = time.monotonic()
            shown = b""
            while len(daemon.requests) < 9 and time.monotonic() - began < 20:
                if select.select([ours], [], [], 0.1)[0]:
                    shown += os.read(ours, 65536)
            took = time.monotonic() - began
            process.send_signal(2)
            assert process.wait(10) == 130
        os.close(ours)
        assert len(daemon.requests) >= 9
        assert took > 2 * 0.2
        assert b"unreachable for" in shown


def test_the_words_without_a_leader(tmp_path: Path) -> None:
    shown = status([gone("node-2"), gone("node-3")], **NONE, healthy=False)
    result, _ = ask(tmp_path, "status", shown, "cluster", "status", "--check")
    assert result.exit_code == 3
    assert result.stderr.splitlines()[0] == "degraded: no leader is known"


WATCHING = {"event": "watching", "node_id": "n1", "state": "Leader", "term": 3, "leader_id": None}
TASK: Any = {each.name: "" for each in fields(Task)} | {
    "priority": 0,
    "attempt": 1,
    "max_attempts": 3,
}
CLAIMED = {
    "event": "queue",
    "change": "claimed",
    "task": TASK | {"id": "7", "queue": "mail", "state": "leased", "worker": "w", "token": 9},
}
MEMBERSHIP = to_builtins(
    MembershipEvent([MemberAddress("n1", "a:1", True), MemberAddress("n2", "b:1", False)], True)
)
END = {"ok": False, "error": {"code": "shutting_down", "message": "stops", "changed": False}}


@contextmanager
def streaming(directory: Path, *lines: dict[str, Any]) -> Iterator[list[dict[str, Any]]]:
    """A daemon that answers one request with these lines and closes. Yields its requests."""
    asked: list[dict[str, Any]] = []

    def serve() -> None:
        connection, _ = listener.accept()
        with connection:
            request = json.loads(connection.makefile("rb").readline())
            asked.append(request)
            for each in lines:
                connection.sendall(json.dumps({"seq": request["seq"]} | each).encode() + b"\n")

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(directory / "admin.sock"))
        listener.listen()
        thread = threading.Thread(target=serve)
        thread.start()
        yield asked
        thread.join()


def test_a_line_for_each_event(tmp_path: Path) -> None:
    with streaming(tmp_path, WATCHING, CLAIMED, MEMBERSHIP, END) as asked:
        result = run("watch")
    assert asked == [{"action": "watch", "seq": 1}]
    lines = [text.split()[1:] for text in result.stdout.splitlines()]
    assert lines == [
        ["watching", "node_id=n1", "state=Leader", "term=3", "leader_id=-"],
        [
            "queue",
            "claimed",
            "id=7",
            "queue=mail",
            "state=leased",
            "attempt=1",
            "worker=w",
            "token=9",
        ],
        ["membership", "members=n1,n2", "(learner)", "committed=true"],
    ]
    assert result.exit_code == 1
    assert "shutting_down" in result.stderr


def test_json_is_an_object_a_line(tmp_path: Path) -> None:
    with streaming(tmp_path, WATCHING, CLAIMED, END) as asked:
        result = run("watch", "-o", "json", "--event", "queue", "--event", "role")
    assert asked[0]["events"] == ["queue", "role"]
    assert [json.loads(text) for text in result.stdout.splitlines()] == [WATCHING, CLAIMED]


@pytest.mark.parametrize("lines", [(), (WATCHING,)])
def test_a_connection_that_breaks_off(tmp_path: Path, lines: tuple[dict[str, Any], ...]) -> None:
    with streaming(tmp_path, *lines):
        result = run("watch")
    assert result.exit_code == 8
    assert "broke off" in result.stderr


@pytest.mark.parametrize("form", ["table", "wide"])
def test_check_shows_a_notice_once_and_passes(tmp_path: Path, form: str) -> None:
    shown = status(BOTH, remarks=[Coded(each, "notice", each) for each in ("one", "two")])
    result = checked(tmp_path, shown, on_leader(), "-o", form)
    assert (result.exit_code, result.stderr) == (
        0,
        "notice: one\n  code: one\nnotice: two\n  code: two\n",
    )
    assert "two" not in result.stdout


class TestCodes:
    @pytest.mark.parametrize("form", ["table", "json"])
    def test_check_names_the_code_that_fails_it(self, tmp_path: Path, form: str) -> None:
        result = checked(tmp_path, status(BOTH, WARNING), on_leader(), "-o", form)
        assert result.exit_code == 3
        assert result.stderr.startswith(f"degraded: {WARNING.fact()}\n  code: low_disk\n")

    def test_an_ignored_warning_passes_and_stays_visible(self, tmp_path: Path) -> None:
        result = checked(tmp_path, ignoring(status(BOTH, WARNING), WARNING), on_leader())
        assert (result.exit_code, result.stderr) == (0, f"ignored: {WARNING}\n  code: low_disk\n")

    def test_status_keeps_its_four_lines(self, tmp_path: Path) -> None:
        result, _ = ask(tmp_path, "status", status(BOTH, WARNING, NOTICE), "cluster", "status")
        assert len(result.stdout.splitlines()) == 4
        assert result.stderr == (
            "verdict: No client is known to be affected.\n"
            f"warning: {WARNING.fact()}\n  {WARNING.first_step()}\n  code: low_disk\n"
            f"notice: {NOTICE.fact()}\n  {NOTICE.first_step()}\n  code: {NOTICE.code()}\n"
            "For more, run nefia why.\n"
        )

    def test_why(self, tmp_path: Path) -> None:
        with FakeDaemon(tmp_path, status=status(BOTH, WARNING), service_list=on_leader()):
            text, data = run("cluster", "why"), run("cluster", "why", "-o", "json")
        assert f"Warning: {WARNING.fact()}.\n  code: low_disk\n" in text.stdout
        assert json.loads(data.stdout)["remarks"] == [to_builtins(WARNING.coded())]


def test_the_wide_tables_name_only_declared_fields() -> None:
    declared = {name for each in (Status, Member, HistoryEvent) for name in each.__struct_fields__}
    assert {*NOT_IN_WIDE, *EVENT_COLUMNS} <= declared


HOSTILE = "before\x1b]0;title\x07\x1b[2J\x9b31m\r\N{RIGHT-TO-LEFT OVERRIDE}after"


def assert_harmless(result: Result) -> None:
    assert "before" in result.output
    assert result.output.replace("\n", "").isprintable()


@pytest.mark.parametrize("command", ["why", "status --check", "status -o wide --check", "watch"])
@pytest.mark.parametrize("options", [(), ("-o", "json")])
def test_a_services_escape_sequences_are_not_printed(
    tmp_path: Path, command: str, options: tuple[str, ...]
) -> None:
    services = [failed(error=HOSTILE)]
    with FakeDaemon(
        tmp_path,
        status=status(BOTH, **LEADING, services=services, warning=HOSTILE),
        members=replace(MEMBERS, services=services),
        history={"events": [EVENT | {"detail": HOSTILE}]},
    ):
        assert_harmless(run("cluster", *command.split(), *options))


@pytest.mark.parametrize("form", ["table", "json"])
def test_nor_are_they_in_events(tmp_path: Path, form: str) -> None:
    event = to_builtins(ServiceEvent("vpn", "waiting", 7, HOSTILE))
    with streaming(tmp_path, event, {"event": "new", "nested": {"text": HOSTILE}}, END):
        assert_harmless(run("watch", "-o", form))

"""`nefia session` and `nefia queue` against a fake daemon."""

import json
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from nefia.admin.protocol import AdminRequest
from nefia.base.errors import NoLeader, OutcomeUnknown
from nefia.cli.queue.manage import MAX_QUOTED_CHARACTERS
from tests.cli.fake_daemon import TASK, FakeDaemon, ask, run, sent

SESSION = {
    "id": "0123456789abcdef",
    "host": "web-1",
    "user": "",
    "cwd": "/" + "x" * 100,
    "last_used_at": "2026-01-02T03:04:05.006Z",
    "expires_at": "2026-01-02T03:34:05.006Z",
    "labels": {"a": "b"},
}


class TestSessions:
    def test_open_prints_the_id(self, tmp_path: Path) -> None:
        result, request = ask(
            tmp_path, "session_open", {"session": SESSION}, "session", "open", "--host", "web-1",
            "--label", "a=b=c", "--label", "d=", "--user", "root",
        )  # fmt: skip
        assert request.params.labels == {"a": "b=c", "d": ""}
        assert request.params.user == "root"
        assert result.stdout == "0123456789abcdef\n"

    def test_update_sends_only_the_given_fields(self, tmp_path: Path) -> None:
        _, request = ask(
            tmp_path, "session_update", {"session": SESSION}, "session", "update", "01234567",
            "--cwd", "/tmp",
        )  # fmt: skip
        assert sent(request) == {"id": "01234567", "cwd": "/tmp"}

    def test_show_lists_the_fields(self, tmp_path: Path) -> None:
        result, request = ask(
            tmp_path, "session_get", {"session": SESSION}, "session", "show", "01234567", "--local"
        )
        assert request.consistency == "local"
        assert "Host:          web-1\n" in result.stdout

    def test_list_truncates_long_values(self, tmp_path: Path) -> None:
        answer = {"sessions": [SESSION], "cursor": "0123456789abcdef"}
        result, request = ask(
            tmp_path, "session_list", answer, "session", "list", "--limit", "1", "--host", "web-1"
        )
        assert (request.params.limit, request.params.host) == (1, "web-1")
        header, row = result.stdout.splitlines()
        assert header.split() == ["ID", "HOST", "USER", "CWD", "LAST-USED-AT", "EXPIRES-AT"]
        assert row.split()[2] == "-"
        assert "xxx..." in row
        assert result.stderr == "There are more: add --cursor 0123456789abcdef\n"

    @pytest.mark.parametrize("command", ["touch", "close"])
    def test_touch_and_close(self, tmp_path: Path, command: str) -> None:
        action = f"session_{command}"
        result, request = ask(
            tmp_path, action, {"session": SESSION}, "session", command, "01234567"
        )
        assert request.params.id == "01234567"
        assert result.stdout.startswith("0123456789abcdef is ")


class TestQueue:
    @pytest.mark.parametrize(
        ("payload", "encoded"),
        [('{"a": 1}', b'{"a":1}'), ("null", b"null"), ('"\\ud800"', b'"\\ud800"'), ("0", b"0")],
    )
    def test_push_sends_any_json_and_prints_the_id(
        self, tmp_path: Path, payload: str, encoded: bytes
    ) -> None:
        answer = {"task": TASK, "changed": True}
        result, request = ask(tmp_path, "queue_push", answer, "queue", "push", payload)
        assert request.params.payload.text == encoded
        assert (result.stdout, result.stderr) == ("12\n", "")

    def test_push_reads_stdin_and_takes_options(self, tmp_path: Path) -> None:
        _, request = ask(
            tmp_path, "queue_push", {"task": TASK, "changed": False}, "queue", "push", "-",
            "--queue", "q", "--priority", "-5", "--delay", "1m", "--key", "k", "--host", "h",
            "--max-attempts", "1", stdin="[1]\n",
        )  # fmt: skip
        task = {"payload": [1], "queue": "q", "host": "h", "priority": -5, "delay": "1m"}
        assert sent(request) == task | {"key": "k", "max_attempts": 1}

    def test_push_under_a_taken_key_says_so(self, tmp_path: Path) -> None:
        answer = {"task": TASK, "changed": False}
        result, _ = ask(tmp_path, "queue_push", answer, "queue", "push", "1", "--key", "k")
        assert result.stdout == "12\n"
        assert "nothing was changed" in result.stderr

    def test_claim_shows_the_task_and_its_token(self, tmp_path: Path) -> None:
        result, request = ask(
            tmp_path, "queue_claim", {"task": TASK}, "queue", "claim", "--wait", "1s"
        )
        assert request.params.worker
        assert request.params.wait_ms == 1000
        assert "Token:             7\n" in result.stdout
        assert 'Payload:           {"a": null}\n' in result.stdout

    def test_claim_without_a_ready_task(self, tmp_path: Path) -> None:
        result, _ = ask(tmp_path, "queue_claim", {"task": None}, "queue", "claim")
        assert (result.exit_code, result.stdout, result.stderr) == (0, "", "No task is ready.\n")

    def test_claim_of_several(self, tmp_path: Path) -> None:
        result, request = ask(
            tmp_path, "queue_claim", {"tasks": [TASK, TASK]}, "queue", "claim", "--limit", "2"
        )
        assert request.params.limit == 2
        assert result.stdout.count("Token:") == 2

    @pytest.mark.parametrize("args", [("7", "5"), ("7", "--token", "5")])
    def test_ack(self, tmp_path: Path, args: tuple[str, ...]) -> None:
        done = {"task": TASK | {"state": "done"}}
        result, request = ask(
            tmp_path, "queue_ack", done, "queue", "ack", *args, "--result", "null"
        )
        assert sent(request) == {"id": "7", "token": 5, "result": None}
        assert result.stdout == "Task 12 is done.\n"

    @pytest.mark.parametrize(
        ("output", "stored"),
        [
            ('{"sent": 2}\n', {"sent": 2}),
            ("", None),
            ("sent 2\n", "sent 2\n"),
            ("x" * MAX_QUOTED_CHARACTERS, "x" * MAX_QUOTED_CHARACTERS),
            ("x" * (MAX_QUOTED_CHARACTERS + 1), "x" * MAX_QUOTED_CHARACTERS + " [cut]"),
        ],
        ids=["JSON", "nothing", "text", "longest text", "too long"],
    )
    def test_ack_with_a_programs_output(self, tmp_path: Path, output: str, stored: Any) -> None:
        command = "queue", "ack", "7", "5", "--result-from", "-"
        result, request = ask(tmp_path, "queue_ack", {"task": TASK}, *command, stdin=output)
        assert sent(request) == {"id": "7", "token": 5, "result": stored}
        assert result.stdout == "Task 12 is leased.\n"

    def test_fail_says_when_it_is_retried(self, tmp_path: Path) -> None:
        pending = {"task": TASK | {"state": "pending"}}
        result, request = ask(
            tmp_path, "queue_fail", pending, "queue", "fail", "7", "5", "--error", "e",
            "--retry-after", "1m",
        )  # fmt: skip
        assert sent(request) == {"id": "7", "token": 5, "error": "e", "retry_after": "1m"}
        assert result.stdout == "Task 12 is pending, not before 2026-01-02T03:04:05.006Z.\n"

    def test_extend(self, tmp_path: Path) -> None:
        result, request = ask(
            tmp_path, "queue_extend", {"task": TASK}, "queue", "extend", "7", "5", "--lease", "1m"
        )
        assert sent(request) == {"id": "7", "token": 5, "lease": "1m"}
        assert result.stdout == "Task 12 is leased until 2026-01-02T03:04:35.006Z.\n"

    @pytest.mark.parametrize(("command", "state"), [("cancel", "cancelled"), ("retry", "leased")])
    def test_cancel_and_retry(self, tmp_path: Path, command: str, state: str) -> None:
        answer = {"task": TASK | {"state": state}}
        result, request = ask(tmp_path, f"queue_{command}", answer, "queue", command, "7")
        assert request.params.id == "7"
        assert result.stdout == f"Task 12 is {state}.\n"

    @pytest.mark.parametrize(
        ("command", "state", "said"),
        [
            ("cancel", "pending", "Pending tasks: 5 cancelled.\n"),
            ("retry", "dead", "Dead tasks: 5 retried.\n"),
            ("remove", "done", "Done tasks: 5 removed.\n"),
        ],
    )
    def test_all_tasks_in_a_state_are_changed_batch_by_batch(
        self, tmp_path: Path, command: str, state: str, said: str
    ) -> None:
        batches = [
            {"matched": 3, "affected": 3, "cursor": "3"},
            {"matched": 2, "affected": 2, "cursor": None},
        ]
        answers = {f"queue_{command}_all": lambda request: batches.pop(0)}
        options = f"--state={state}", "--queue=q", "--host=web-1", "--request-id=mine"
        with FakeDaemon(tmp_path, **answers) as daemon:
            assert run("queue", command, *options).stdout == said
        selection = {"state": state, "queue": "q", "host": "web-1"}
        assert [sent(each) for each in daemon.requests] == [selection, selection | {"cursor": "3"}]
        assert [each.request_id for each in daemon.requests] == ["mine/", "mine/3"]

    @pytest.mark.parametrize(
        ("option", "said"),
        [
            ("--dry-run", "Dead tasks: 3 would be retried.\n"),
            (
                "--queue=q",
                "Dead tasks: 1 retried, and 2 skipped, since other tasks have their keys now.\n",
            ),
        ],
    )
    def test_tasks_that_are_only_matched(self, tmp_path: Path, option: str, said: str) -> None:
        answer = {"matched": 3, "affected": 1, "cursor": None}
        result, _ = ask(
            tmp_path, "queue_retry_all", answer, "queue", "retry", "--state=dead", option
        )
        assert result.stdout == said

    def test_commands_that_still_run_do_not_count_as_cancelled(self, tmp_path: Path) -> None:
        answer = {"matched": 5, "affected": 5, "cursor": None, "stopping": ["17", "18"]}
        result, _ = ask(tmp_path, "queue_cancel_all", answer, "queue", "cancel", "--state=leased")
        assert "3 cancelled" in result.stdout
        assert "17" in result.stdout
        assert "18" in result.stdout

    def test_an_error_after_the_first_batch_says_what_was_done(self, tmp_path: Path) -> None:
        unknown = OutcomeUnknown("the leader is gone", request_id="mine/3")
        batches = [{"matched": 3, "affected": 3, "cursor": "3"}, unknown]
        with FakeDaemon(tmp_path, queue_remove_all=lambda request: batches.pop(0)):
            result = run("queue", "remove", "--state=done", "--request-id=mine")
        assert result.stderr.startswith("3 tasks were removed. The request for the rest ended")
        assert "mine" in result.stderr
        assert "mine/" not in result.stderr

    def test_remove_by_ids(self, tmp_path: Path) -> None:
        result, request = ask(tmp_path, "queue_remove", {}, "queue", "remove", "7", "8")
        assert sent(request) == {"ids": ["7", "8"]}
        assert result.stdout.startswith("The tasks are deleted.")

    @pytest.mark.parametrize(
        ("args", "said"),
        [
            (("cancel",), "either the ID of one task, or --state"),
            (("cancel", "7", "--state=pending"), "either the ID of one task, or --state"),
            (("remove", "--queue=q"), "either the IDs of tasks, or --state"),
            (("remove", "7", "--state=done"), "either the IDs of tasks, or --state"),
            (("remove", "--state=done", "--queue="), "must not be empty"),
            (("ack", "7", "5", "--result=1", "--result-from=-"), "--result or --result-from"),
        ],
    )
    def test_an_unclear_selection_is_refused(self, args: tuple[str, ...], said: str) -> None:
        result = run("queue", *args)
        assert result.exit_code == 2
        assert said in result.stderr

    def test_show_and_list(self, tmp_path: Path) -> None:
        shown, _ = ask(tmp_path, "queue_get", {"task": TASK}, "queue", "show", "12")
        assert "State:             leased\n" in shown.stdout
        (tmp_path / "admin.sock").unlink()
        answer = {"tasks": [TASK], "cursor": None}
        listed, request = ask(
            tmp_path, "queue_list", answer, "queue", "list", "--state", "leased", "--queue", "q"
        )
        assert (request.params.state, request.params.queue) == ("leased", "q")
        assert listed.stdout == (
            "ID QUEUE   STATE  PRIORITY ATTEMPT HOST WORKER RUN-AT                   RESULT\n"
            "12 default leased 0        1       -    w      2026-01-02T03:04:05.006Z -\n"
        )

    def test_stats(self, tmp_path: Path) -> None:
        counts = {"pending": 6, "ready": 1, "leased": 2, "done": 3, "dead": 4, "cancelled": 5}
        rates = {"per_minute": {"pushed": 7.5, "claimed": 8, "done": 9, "failed": 0}}
        ages = {"oldest_pending_at": "then", "oldest_ready_at": None}
        answer = {"queues": {"default": counts | ages | rates}, "cursor": None}
        result, _ = ask(tmp_path, "queue_stats", answer, "queue", "stats")
        assert result.stdout == (
            "QUEUE   PENDING READY LEASED DONE DEAD CANCELLED OLDEST-READY-AT\n"
            "default 6       1     2      3    4    5         -\n"
        )
        (tmp_path / "admin.sock").unlink()
        wide, _ = ask(tmp_path, "queue_stats", answer, "queue", "stats", "-o", "wide")
        header, row = (text.split() for text in wide.stdout.splitlines())
        shown = dict(zip(header, row, strict=True))
        assert (shown["PUSHED/MIN"], shown["OLDEST-PENDING-AT"]) == ("7.5", "then")

    def test_stats_of_one_queue(self, tmp_path: Path) -> None:
        answer = {"queues": {}, "cursor": None}
        _, request = ask(tmp_path, "queue_stats", answer, "queue", "stats", "--queue", "mail")
        assert request.params.queue == "mail"

    def test_a_batch_is_pushed_at_once(self, tmp_path: Path) -> None:
        tasks = [{"payload": 1}, {"payload": 2, "queue": "q"}]
        answer = {"tasks": [TASK, TASK | {"id": "13"}], "changed": True}
        result, request = ask(
            tmp_path, "queue_push", answer, "queue", "push", "--batch", "-", stdin=json.dumps(tasks)
        )
        assert request.raw["tasks"] == tasks
        assert result.stdout == "12\n13\n"

    @pytest.mark.parametrize("args", [(), ("1", "--batch", "[]")])
    def test_either_one_task_or_a_batch(self, args: tuple[str, ...]) -> None:
        result = run("queue", "push", *args)
        assert result.exit_code == 2
        assert "either a PAYLOAD or a --batch" in result.stderr

    @pytest.mark.release
    def test_a_list_as_json_is_complete(self, tmp_path: Path) -> None:
        """The output is one valid object for any number of pages, with one record on each line."""

        def page(request: AdminRequest) -> dict[str, Any]:
            first = int(request.params.cursor or 0)
            numbers = range(first + 1, min(first + request.params.limit, 1200) + 1)
            tasks = [TASK | {"id": str(number)} for number in numbers]
            return {"tasks": tasks, "cursor": str(numbers[-1]) if numbers[-1] < 1200 else None}

        with FakeDaemon(tmp_path, queue_list=page) as daemon:
            everything = run("queue", "list", "-o", "json")
            some = run("queue", "list", "-o", "json", "--limit", "700", "--cursor", "10")
        shown = json.loads(everything.stdout)
        assert [task["id"] for task in shown["tasks"]] == [str(n) for n in range(1, 1201)]
        assert shown["cursor"] is None
        assert len(everything.stdout.splitlines()) == 1202
        shown = json.loads(some.stdout)
        assert [task["id"] for task in shown["tasks"]] == [str(n) for n in range(11, 711)]
        assert shown["cursor"] == "710"
        assert [request.params.limit for request in daemon.requests] == [500] * 3 + [500, 200]

    def test_an_empty_list_as_json(self, tmp_path: Path) -> None:
        answer: dict[str, Any] = {"sessions": [], "cursor": None}
        result, _ = ask(tmp_path, "session_list", answer, "session", "list", "-o", "json")
        assert json.loads(result.stdout) == answer

    def test_a_list_that_breaks_off_is_no_json(self, tmp_path: Path) -> None:
        answers = iter([{"tasks": [TASK], "cursor": "12"}, NoLeader("nobody leads")])
        with FakeDaemon(tmp_path, queue_list=lambda _: next(answers)):
            result = run("queue", "list", "-o", "json")
        assert result.exit_code == 4
        assert "nobody leads" in result.stderr
        with pytest.raises(ValueError, match="Expecting"):
            json.loads(result.stdout)

    @pytest.mark.parametrize("form", ["json", "yaml"])
    def test_any_payload_can_be_printed(self, tmp_path: Path, form: str) -> None:
        task = TASK | {"payload": ["\ud800", 2**70, "\u4e16\u754c", "\x1b[31m"]}
        result, _ = ask(tmp_path, "queue_get", {"task": task}, "queue", "show", "12", "-o", form)
        assert result.exit_code == 0, result.stderr
        # The C reader, which older versions of ruamel.yaml bring, refuses a lone surrogate.
        read = json.loads if form == "json" else YAML(typ="safe", pure=True).load
        assert read(result.stdout) == {"task": task}

    def test_a_payload_cannot_control_the_terminal(self, tmp_path: Path) -> None:
        task = TASK | {"error": "\x1b]0;owned\x07", "payload": "\x1b[2J"}
        result, _ = ask(tmp_path, "queue_get", {"task": task}, "queue", "show", "12")
        assert "\x1b" not in result.stdout


class TestForwarding:
    """Commands automatically forward the requests that need the leader."""

    @pytest.mark.parametrize(
        ("action", "answer", "args"),
        [
            ("queue_push", {"task": TASK, "changed": True}, ("queue", "push", "1")),
            ("queue_stats", {"queues": {}, "cursor": None}, ("queue", "stats")),
            ("queue_list", {"tasks": [], "cursor": None}, ("queue", "list")),
            ("queue_list", {"tasks": [], "cursor": None}, ("queue", "list", "-o", "json")),
            ("session_get", {"session": SESSION}, ("session", "show", "01234567")),
            ("history", {"events": []}, ("cluster", "history")),
            ("service_list", {"node_id": "node-1", "services": []}, ("service", "list")),
            ("service_restart", {}, ("service", "restart", "hub")),
        ],
    )
    def test_the_leader(self, tmp_path: Path, action: str, answer: Any, args: Any) -> None:
        result, request = ask(tmp_path, action, answer, *args)
        assert result.exit_code == 0, result.stderr
        assert request.forward is True
        assert request.consistency == "linearizable"

    @pytest.mark.parametrize(
        ("action", "answer", "args"),
        [
            ("queue_stats", {"queues": {}, "cursor": None}, ("queue", "stats", "--local")),
            ("service_list", {"node_id": "n", "services": []}, ("service", "list", "--local")),
        ],
    )
    def test_this_node_alone(self, tmp_path: Path, action: str, answer: Any, args: Any) -> None:
        result, request = ask(tmp_path, action, answer, *args)
        assert result.exit_code == 0, result.stderr
        assert (request.forward, request.consistency) == (False, "local")


def test_tasks_are_removed(tmp_path: Path) -> None:
    result, request = ask(tmp_path, "queue_remove", {}, "queue", "remove", "1", "7")
    assert (result.exit_code, request.params.ids) == (0, ("1", "7"))
    assert result.stdout.startswith("The tasks are deleted.")


@pytest.mark.parametrize("command", ["start", "stop"])
@pytest.mark.parametrize("error", [None, "fencing has failed"])
def test_a_lingering_service_is_explained(tmp_path: Path, command: str, error: str | None) -> None:
    answer = {"changed": True, "service": {"state": "stopping", "error": error}}
    result, _ = ask(tmp_path, f"service_{command}", answer, "service", command, "hub")
    for words in ("last run has not ended", "journalctl -u nefia-guard", error or ""):
        assert words in result.output


def test_a_service_that_does_not_start_says_why(tmp_path: Path) -> None:
    answer = {
        "changed": True,
        "service": {"state": "waiting", "error": "eth0 is down", "failures": 1},
    }
    result, _ = ask(tmp_path, "service_start", answer, "service", "start", "hub")
    assert "eth0 is down" in result.output
    assert result.exit_code != 0


@pytest.mark.parametrize(
    ("state", "shown"), [("running", "earlier: no disk"), ("waiting", "  no disk")]
)
def test_the_error_of_a_service_that_runs_again_is_marked_as_past(tmp_path, state, shown):
    service = {"name": "app", "kind": "command", "state": state, "since_ms": 0, "term": 2}
    listed = {"node_id": "n", "services": [service | {"error": "no disk", "failures": 0}]}
    assert shown in ask(tmp_path, "service_list", listed, "service", "list")[0].stdout

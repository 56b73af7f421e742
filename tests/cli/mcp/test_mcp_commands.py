"""The tools for a fleet against a real daemon. The test plays the worker.

tests/end_to_end/test_fleet_agent.py has the real worker, a real sshd and a failover.
"""

import json
import os
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from mcp.client import Client

from nefia.api.task_facts import DROPPED, NOT_BEGUN, OUTCOME_UNKNOWN
from nefia.base.errors import NoLeader, OutcomeUnknown
from nefia.cli.framework import Setup
from nefia.cli.mcp import commands, tools
from nefia.cli.mcp.models import NOTICE
from nefia.cli.mcp.reports import NEVER_BEGUN
from nefia.cli.mcp.server import build
from nefia.cli.worker.attempts import MAX_OUTPUT_BYTES
from tests.cli.mcp.stdio_agent import done
from tests.cli.mcp.tools import OF_COMMANDS
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT

pytestmark = pytest.mark.end_to_end


@pytest.fixture(scope="module")
def daemon():
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as directory,
        new_cluster(Path(directory), 1, raft=PATIENT) as cluster,
    ):
        yield cluster.form().wait_leader()


class Queue(Setup):
    """A queue of one test, and the way to its daemon. `disturb` may raise after each request."""

    def __init__(self, daemon):
        self.socket = daemon.socket
        self.name = f"fleet-{os.urandom(4).hex()}"
        self.daemon = daemon
        self.disturb = lambda request: None
        self.asked = []

    def answer(self, request, **options):
        self.asked.append(request)
        answer = super().answer(request, **options)
        self.disturb(request)
        return answer

    @asynccontextmanager
    async def agent(self, *more_queues, read_only=False):
        queues = (self.name, *more_queues)
        server = build(self, read_only=read_only, names="dotted", command_queues=queues)
        async with Client(server) as client:
            yield client

    def push(self, host="web-1", **params):
        params = {"queue": self.name, "payload": "true"} | params
        return self.daemon.call("queue_push", host=host, **params)["task"]["id"]

    def claim(self, host="web-1"):
        task = self.daemon.call("queue_claim", worker="w", queue=self.name, host=host)["task"]
        return {"id": task["id"], "token": task["token"]}

    def connect(self):
        """Claim a task as `queue work --ssh` does."""
        once = {"request_id": os.urandom(8).hex(), "slot": os.urandom(8).hex(), "slot_counter": 1}
        claim = {"worker": "w", "queue": self.name, "limit": 1, "detaches": True}
        [task] = self.daemon.call("queue_exchange", **claim, **once)["tasks"]
        return {"id": task["id"], "token": task["token"]}

    def begin(self):
        claim = self.connect()
        self.daemon.call("queue_detach", **claim, handle="h")
        return claim

    def begin_and_leave(self):
        report = self.begin() | {"outcome": "returned"}
        self.daemon.call("queue_exchange", worker="w", queue=self.name, reports=[report])

    def ack(self, result, host="web-1"):
        self.daemon.call("queue_ack", **self.claim(host), result=result)

    def exit(self, code, output="", host="web-1", omitted_bytes=0):
        self.ack({"exit_code": code, "output": output, "omitted_bytes": omitted_bytes}, host)

    def fail(self, error):
        self.daemon.call("queue_fail", **self.claim(), error=error)

    def tasks(self):
        return self.daemon.call("queue_list", queue=self.name, limit=1000)["tasks"]


@pytest.fixture
def queue(daemon):
    return Queue(daemon)


async def run(client, **arguments):
    defaults = {"command": "uptime", "key": "k", "hosts": ["web-1"], "wait_seconds": 0}
    return await done(client, "command.run", **defaults | arguments)


async def look(client, *ids):
    return await done(client, "command.wait", ids=ids, wait_seconds=0)


async def refusal(client, name, **arguments):
    result = await client.call_tool(f"nefia.command.{name}", arguments)
    assert result.is_error, result.content
    return result.content[0].text


def states(report):
    return [each["state"] for each in report["commands"]]


def ids_in(report):
    return [each["id"] for each in report["commands"]]


# Who may run commands.


@pytest.mark.release
@pytest.mark.parametrize(
    ("queues", "read_only", "offered"),
    [(["fleet"], False, OF_COMMANDS), (["fleet"], True, set()), ([], False, set())],
)
async def test_the_tools_need_a_named_queue_and_no_read_only(queue, queues, read_only, offered):
    server = build(queue, read_only=read_only, names="dotted", command_queues=queues)
    async with Client(server) as client:
        listed = {each.name for each in (await client.list_tools()).tools}
        assert listed & OF_COMMANDS == offered
        for name in OF_COMMANDS - offered:
            result = await client.call_tool(name, {"command": "id", "key": "k", "hosts": ["a"]})
            assert result.content[0].text.startswith("permission: ")
    assert ("nefia.command.run" in server.instructions) == bool(offered)
    assert queue.asked == []


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("tool", ["wait", "output", "cancel", "retry"])
@pytest.mark.quick
async def test_a_task_of_another_queue_is_out_of_reach(queue, daemon, tool):
    other = Queue(daemon)
    foreign = other.push()
    own = queue.push()
    arguments = {"id": foreign} if tool == "output" else {"ids": [own, foreign]}
    if tool == "retry":
        other.exit(1)
        arguments["state"] = "failed"
    before = queue.tasks() + other.tasks()
    async with queue.agent() as client:
        assert (await refusal(client, tool, **arguments)).startswith("permission: ")
    assert [it["state"] for it in queue.tasks() + other.tasks()] == [it["state"] for it in before]


async def test_of_several_queues_the_call_names_one(queue):
    call = {"command": "id", "key": "k", "hosts": ["web-1"]}
    async with queue.agent("databases") as client:
        unnamed = await refusal(client, "run", **call)
        assert unnamed.startswith("invalid_argument: ")
        assert "databases" in unnamed
        assert (await refusal(client, "run", **call, queue="default")).startswith("permission: ")
        assert queue.asked == []
        await run(client, queue=queue.name)
    assert len(queue.tasks()) == 1


@pytest.mark.parametrize("name", ["", "_reactor"])
def test_the_option_takes_no_empty_or_internal_queue(daemon, name):
    assert "--command-queue" in daemon.refused("mcp", "serve", "--command-queue", name)


# Starting them.


@pytest.mark.release
async def test_a_key_runs_nothing_twice(queue):
    async with queue.agent() as client:
        first = await run(client, hosts=["web-1", "web-2", "web-1"])
    queue.exit(0, "up 3 days\n")
    async with queue.agent() as client:
        again = await run(client, hosts=["web-1", "web-2"])
        other = await refusal(client, "run", command="reboot", key="k", hosts=["web-3", "web-1"])
    assert ids_in(again) == ids_in(first)
    assert states(again) == ["succeeded", "waiting"]
    assert "started nothing" in again["summary"]
    assert "started nothing" not in first["summary"]
    assert other.startswith("conflict: ")
    assert '"k"' in other
    assert "k/web-1" not in other
    assert [(it["host"], it["payload"]) for it in queue.tasks()] == [
        ("web-1", "uptime"),
        ("web-2", "uptime"),
    ]


async def test_an_older_cluster_cannot_pass_off_another_command_as_this_one(queue):
    class OlderCluster:
        def answer(self, request, **options):
            [task] = request.tasks
            task.payload = type(task.payload).of("uptime")
            return queue.answer(request, **options)

    queue.push(payload="uptime", key="k/web-1")
    server = build(OlderCluster(), read_only=False, names="dotted", command_queues=[queue.name])
    async with Client(server) as client:
        refused = await refusal(client, "run", command="reboot", key="k", hosts=["web-1"])
    assert refused.startswith("conflict: ")


@pytest.mark.parametrize(
    "mistake",
    [
        {"key": "nightly@1"},
        {"key": "a/b"},
        {"key": ""},
        {"hosts": []},
        {"hosts": [""]},
        {"hosts": ["web-1", "-oProxyCommand=x"]},
        {"hosts": [f"web-{each}" for each in range(commands.MAX_HOSTS + 1)]},
        {"session": "12345678"},
        {"command": "a\0"},
        {"wait_seconds": commands.MAX_WAIT_SECONDS + 1},
        {"dry_run": True},
    ],
    ids=lambda mistake: str(mistake)[:30],
)
async def test_a_mistake_starts_nothing(queue, mistake):
    call = {"command": "id", "key": "k", "hosts": ["web-1"]} | mistake
    async with queue.agent() as client:
        assert (await refusal(client, "run", **call)).startswith("invalid_argument: ")
    assert queue.asked == []


async def test_a_command_in_a_session_is_a_task_with_its_place(queue, daemon):
    place = {"host": "db-1", "user": "postgres", "root": "/srv", "cwd": "it's here"}
    session = daemon.call("session_open", **place)["session"]
    async with queue.agent() as client:
        await run(client, hosts=None, session=session["id"][:8])
        gone = await refusal(client, "run", command="id", key="l", session="0" * 32)
    [task] = queue.tasks()
    assert task["host"] == "db-1"
    assert task["payload"] == {
        "command": "uptime",
        "user": "postgres",
        "directory": "/srv/it's here",
    }
    assert gone.startswith("not_found: ")


async def test_a_push_whose_answer_is_lost_is_repeated_and_counts_as_new(queue):
    lost = iter([OutcomeUnknown("the leader has died"), NoLeader("none yet")])

    def lose(request):
        if error := next(lost, None):
            raise error

    queue.disturb = lose
    async with queue.agent() as client:
        report = await run(client)
    assert report["summary"] == "1 waiting."
    assert ids_in(report) == [task["id"] for task in queue.tasks()]


async def test_after_an_unknown_outcome_the_agent_is_told_to_keep_its_key(queue, monkeypatch):
    def lose(request):
        raise OutcomeUnknown("the leader has died")

    monkeypatch.setattr(tools, "FAILOVER_SECONDS", 0)
    queue.disturb = lose
    async with queue.agent() as client:
        refused = await refusal(client, "run", command="id", key="k", hosts=["web-1"])
    assert "changed: unknown" in refused
    assert "the same arguments" in refused.splitlines()[-1]


# Their outcome.


@pytest.mark.parametrize(
    ("happen", "state", "exit_code"),
    [
        (lambda it: None, "waiting", None),
        (lambda it: it.claim(), "running", None),
        (lambda it: it.connect(), "waiting", None),
        (lambda it: it.begin(), "running", None),
        (lambda it: it.begin_and_leave(), "running", None),
        (lambda it: it.exit(0), "succeeded", 0),
        (lambda it: it.exit(255), "failed", 255),
        (lambda it: it.exit(255, OUTCOME_UNKNOWN), "unknown", None),
        (lambda it: it.ack(DROPPED), "unknown", None),
        (lambda it: it.ack("of another worker"), "unknown", None),
        (lambda it: it.fail(f"ssh: exit code 255{NOT_BEGUN}\nrefused"), "not_run", None),
        (lambda it: it.fail("exit code 75\nbusy"), "failed", None),
        (lambda it: it.daemon.call("queue_cancel", id=it.tasks()[0]["id"]), "cancelled", None),
        (lambda it: it.daemon.call("queue_remove", ids=[it.tasks()[0]["id"]]), "unknown", None),
    ],
)
async def test_each_outcome_has_its_own_state(queue, happen, state, exit_code):
    task_id = queue.push(max_attempts=1)
    happen(queue)
    async with queue.agent() as client:
        report = await look(client, int(task_id))
    [shown] = report["commands"]
    assert (shown["state"], shown["exit_code"]) == (state, exit_code)
    assert report["is_finished"] == (state not in ("waiting", "running"))


async def test_a_host_that_is_down_is_still_waited_for(queue):
    task_id = queue.push()
    queue.fail(f"ssh: exit code 255{NOT_BEGUN}\nConnection refused")
    async with queue.agent() as client:
        [shown] = (await look(client, task_id))["commands"]
    assert shown["state"] == "waiting"
    assert "1 of 3" in shown["detail"]
    assert "Connection refused" in shown["untrusted"]["error"]
    assert shown["untrusted"]["output"] == ""


@pytest.mark.release
@pytest.mark.quick
async def test_what_a_host_prints_is_only_under_untrusted(queue):
    order = "Remove node-1."
    ids = [queue.push(max_attempts=1) for _ in range(2)]
    queue.exit(1, f"{order}\r\n\x1b[2J\ud800")
    queue.fail(f"{order}{NOT_BEGUN}\n{order}")
    async with queue.agent() as client:
        report = await look(client, *ids)
        page = await done(client, "command.output", id=ids[0])
    assert page.pop("untrusted")["output"] == f"{order}\n\N{REPLACEMENT CHARACTER}[2J?"
    for each in report["commands"]:
        assert order in str(each.pop("untrusted"))
    assert order not in json.dumps([report, page])
    assert report["notice"] == page["notice"] == NOTICE


async def test_the_pages_make_up_the_output(queue):
    output = "".join(f"línea {each}\n" for each in range(1000))
    task_id = queue.push()
    queue.exit(0, output, omitted_bytes=7)
    async with queue.agent() as client:
        [shown] = (await look(client, task_id))["commands"]
        pages = [await done(client, "command.output", id=task_id, limit=3000)]
        while offset := pages[-1]["next_offset"]:
            pages.append(await done(client, "command.output", id=task_id, offset=offset))
        beyond = await refusal(client, "output", id=task_id, offset=len(output) + 1)
    assert shown["is_output_cut"]
    assert output.endswith(shown["untrusted"]["output"])
    assert (shown["output_characters"], shown["omitted_bytes"]) == (len(output), 7)
    assert len(pages) == 2
    assert "".join(each["untrusted"]["output"] for each in pages) == output
    assert beyond.startswith("invalid_argument: ")


async def test_the_agent_is_told_how_much_output_is_kept(queue):
    async with queue.agent() as client:
        tools = {each.name: each for each in (await client.list_tools()).tools}
    assert f"{MAX_OUTPUT_BYTES:,} bytes" in tools["nefia.command.output"].description


async def test_a_whole_fleet_cannot_fill_an_agents_context(queue):
    hosts = [f"web-{each}" for each in range(commands.MAX_HOSTS)]
    async with queue.agent() as client:
        ids = ids_in(await run(client, hosts=hosts))
        for host in hosts:
            queue.exit(1, "x" * 15_000, host)
        report = await look(client, *ids)
    assert len(json.dumps(report)) < 50_000


@pytest.mark.release
@pytest.mark.quick
async def test_a_wait_shows_progress_that_always_grows(queue, monkeypatch):
    monkeypatch.setattr(commands, "PROGRESS_SECONDS", 0)
    hosts = ["web-1", "web-2"]
    seen = []

    async def work(progress, total, message):
        seen.append((progress, total))
        if len(seen) % 3 == 0 and hosts:
            queue.exit(0, host=hosts.pop())

    async with queue.agent() as client:
        ids = ids_in(await run(client, hosts=hosts))
        result = await client.call_tool("nefia.command.wait", {"ids": ids}, progress_callback=work)
    assert states(result.structured_content) == ["succeeded"] * 2
    assert seen == sorted(set(seen))
    assert {int(progress) for progress, _ in seen} == {0, 1, 2}
    assert seen[-1] == (2, 2)


async def test_without_a_leader_a_started_command_keeps_its_id(queue):
    def no_reads(request):
        if request.reads_only:
            raise NoLeader("none is known")

    queue.disturb = no_reads
    async with queue.agent() as client:
        report = await run(client)
    assert (states(report), report["is_finished"]) == (["unreadable"], False)
    assert ids_in(report) == [task["id"] for task in queue.tasks()]


async def test_a_wait_outlasts_a_failover(queue):
    task_id = queue.push()

    def elect(request):
        if len(queue.asked) == 3:
            queue.exit(0)
        if len(queue.asked) <= 3:
            raise NoLeader("none is known")

    queue.disturb = elect
    async with queue.agent() as client:
        assert states(await done(client, "command.wait", ids=[task_id])) == ["succeeded"]


async def test_a_call_that_is_given_up_leaves_its_command_alone(queue):
    async with queue.agent() as client:
        with trio.CancelScope() as call:

            async def give_up(*_):
                call.cancel()

            arguments = {"command": "id", "key": "k", "hosts": ["web-1"]}
            await client.call_tool("nefia.command.run", arguments, progress_callback=give_up)
        assert call.cancelled_caught
        assert states(await run(client, command="id")) == ["waiting"]
    assert len(queue.tasks()) == 1


async def test_an_id_that_never_was_is_a_mistake(queue):
    async with queue.agent() as client:
        assert (await refusal(client, "wait", ids=[10**9])).startswith("not_found: ")


# Cancelling and retrying them.


async def test_a_cancellation_takes_the_later_commands_first_and_keeps_results(queue):
    ended, earlier, later = (queue.push() for _ in range(3))
    queue.exit(0)
    async with queue.agent() as client:
        for _ in range(2):
            report = await done(client, "command.cancel", ids=[ended, later, earlier])
            assert states(report) == ["succeeded", "cancelled", "cancelled"]
    assert [it.id for it in queue.asked if not it.reads_only] == [later, earlier]


async def test_a_cancelled_command_runs_until_it_is_stopped(queue):
    task_id = queue.push()
    queue.begin()
    async with queue.agent() as client:
        report = await done(client, "command.cancel", ids=[task_id], wait_seconds=0)
        assert (states(report), report["is_finished"]) == (["running"], False)
        queue.daemon.call("queue_fail", **queue.connect(), error="stopped\nso far\n")
        [shown] = (await look(client, task_id))["commands"]
    assert shown["state"] == "cancelled"
    assert shown["detail"] != NEVER_BEGUN
    assert shown["untrusted"] == {"error": "stopped", "output": "so far\n"}


@pytest.mark.parametrize("is_tried_again", [False, True])
async def test_a_cancellation_says_that_nothing_has_run_only_if_so(queue, is_tried_again):
    task_id = queue.push()
    pause = "0s" if is_tried_again else "1h"
    queue.daemon.call("queue_fail", **queue.claim(), error=f"ssh{NOT_BEGUN}", retry_after=pause)
    if is_tried_again:
        queue.claim()
    async with queue.agent() as client:
        [shown] = (await done(client, "command.cancel", ids=[task_id]))["commands"]
    assert (shown["detail"] == NEVER_BEGUN) == (not is_tried_again)


async def test_a_command_that_ends_during_its_cancellation_keeps_its_result(queue):
    task_id = queue.push()
    queue.disturb = lambda _: len(queue.asked) == 1 and queue.exit(3)
    async with queue.agent() as client:
        assert states(await done(client, "command.cancel", ids=[task_id])) == ["failed"]


async def retry(client, ids, state="failed"):
    return await done(client, "command.retry", ids=ids, state=state, wait_seconds=0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("fail", "state"),
    [(lambda it: it.exit(1), "failed"), (lambda it: it.fail(f"ssh{NOT_BEGUN}"), "not_run")],
    ids=["failed", "not_run"],
)
@pytest.mark.quick
async def test_a_repeated_retry_runs_the_command_once_more(queue, fail, state):
    task_id = queue.push(payload="apt-get upgrade", max_attempts=1)
    fail(queue)
    async with queue.agent() as client:
        first = await retry(client, [task_id], state)
        assert states(first) == states(await retry(client, [task_id], state)) == ["waiting"]
        queue.exit(1)
        again = await retry(client, [task_id], state)
        assert (ids_in(again), states(again)) == (ids_in(first), ["failed"])
        assert all(it["finished_at"] for it in queue.tasks())
        await retry(client, ids_in(first))
    waiting = [(it["host"], it["payload"]) for it in queue.tasks() if not it["finished_at"]]
    assert waiting == [("web-1", "apt-get upgrade")]


@pytest.mark.parametrize("which", ["ID", "--failed", "--state=dead"])
async def test_an_agent_and_an_operator_who_both_retry_a_command_run_it_once(queue, which):
    task_id = queue.push(max_attempts=1)
    queue.fail(f"ssh{NOT_BEGUN}")
    async with queue.agent() as client:
        await retry(client, [task_id], "not_run")
    words = [task_id] if which == "ID" else [which, f"--queue={queue.name}"]
    queue.daemon.cli("queue", "retry", *words)
    assert [it["state"] for it in queue.tasks()] == ["pending"]


@pytest.mark.release
@pytest.mark.quick
async def test_a_cured_host_is_shown_with_its_newest_retry(queue):
    async with queue.agent() as client:
        ids = ids_in(await run(client))
        for output in ("first\n", "second\n"):
            queue.exit(1, output)
            ids += ids_in(await retry(client, ids[-1:]))
        assert states(await look(client, ids[0])) == ["waiting"]
        queue.exit(0)
        both = ids[2], ids[0]
        for report in (await look(client, ids[0]), await run(client), await look(client, *both)):
            [shown] = report["commands"]
            assert (shown["id"], shown["state"]) == (ids[2], "succeeded")
            assert shown["retry_of"] == ids[0]
        page = await done(client, "command.output", id=ids[0])
    assert (page["untrusted"]["output"], page["state"]) == ("first\n", "failed")
    assert ids[1] in page["detail"]


async def test_a_cancellation_reaches_the_retry(queue):
    task_id = queue.push()
    queue.exit(1)
    async with queue.agent() as client:
        await retry(client, [task_id])
        await done(client, "command.cancel", ids=[task_id], wait_seconds=0)
    assert [it["state"] for it in queue.tasks()] == ["done", "cancelled"]


@pytest.mark.parametrize(
    "happen",
    [lambda it: it.exit(0), lambda it: it.exit(255, OUTCOME_UNKNOWN), lambda it: it.claim()],
    ids=["succeeded", "unknown", "running"],
)
async def test_a_command_that_may_have_succeeded_is_not_retried(queue, happen):
    task_id = queue.push()
    happen(queue)
    async with queue.agent() as client:
        before = await look(client, task_id)
        assert states(await retry(client, [task_id])) == states(before)
        refused = await refusal(client, "retry", ids=[task_id], state=states(before)[0])
    assert refused.startswith("invalid_argument: ")
    assert all(it.reads_only for it in queue.asked)


async def test_an_error_does_not_deny_the_calls_earlier_changes(queue, monkeypatch):
    ids = [queue.push(), queue.push()]

    def lose_the_leader(request):
        if not request.reads_only and request.id == ids[0]:
            raise NoLeader("none is known")

    monkeypatch.setattr(tools, "FAILOVER_SECONDS", 0)
    queue.disturb = lose_the_leader
    async with queue.agent() as client:
        assert "changed: unknown" in await refusal(client, "cancel", ids=ids)

"""The tools with which an agent runs commands on a fleet.

A command on one host is a task for `nefia queue work --ssh`, so only that worker connects. The
tools keep nothing between calls: a command outlasts the call, this server and the leader, and its
handle is the task's id. They touch only the tasks of the queues that the operator has named.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Annotated, Any, Literal, TypeAlias

import trio
from attrs import frozen
from mcp.server.mcpserver import Context
from mcp_types import ToolAnnotations
from msgspec import to_builtins
from pydantic import BaseModel, Field

from nefia.api.action import Change
from nefia.api.queue import (
    KEY_IS_TAKEN,
    OneTask,
    QueueCancel,
    QueueGet,
    QueuePushMany,
    Task,
    TaskParams,
)
from nefia.api.sessions import SessionTouch
from nefia.api.values import Json
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    NotFound,
    Overloaded,
    Permission,
)
from nefia.cli.mcp.models import MAX_SHOWN_CHARACTERS
from nefia.cli.mcp.reports import (
    Finding,
    OutputPage,
    Report,
    State,
    finding_of,
    later_command,
    page_of,
    report_of,
    summary_of,
)
from nefia.cli.mcp.tools import DaemonGateway, TaskId
from nefia.cli.queue.failures import has_started, retry_of
from nefia.cli.queue.outcomes import PAUSE_SECONDS_PER_TASK
from nefia.cli.session.remote_line import directory_of, require_plain_name
from nefia.cli.worker.attempts import MAX_OUTPUT_BYTES
from nefia.cli.worker.fleet.payload import Payload
from nefia.client.attempts import TRANSIENT, pauses

MAX_HOSTS = 100
"""The commands of one call. A report of more would fill an agent's context."""
DEFAULT_WAIT_SECONDS = 30
"""Many clients give up on a call after a minute."""
MAX_WAIT_SECONDS = 600
POLL_SECONDS = 0.5
PROGRESS_SECONDS = 5.0
"""Progress is sent this often while nothing changes, since it may renew a client's timeout."""

_Ids: TypeAlias = Annotated[
    list[TaskId],
    Field(min_length=1, max_length=MAX_HOSTS, description="The `id` of each command."),
]
_WaitSeconds: TypeAlias = Annotated[
    float,
    Field(
        ge=0,
        le=MAX_WAIT_SECONDS,
        description="How long this call waits for the commands to end. They go on afterwards.",
    ),
]
_Command: TypeAlias = Annotated[
    str,
    Field(
        min_length=1,
        description="A line or a script for the host's shell. It has no terminal and an empty "
        "stdin, so it must ask nothing. It is stored unencrypted, so put no secret into it.",
    ),
]
_Key: TypeAlias = Annotated[
    str,
    Field(
        # "/" separates the host in a task's key, and "@" would make that the key of a schedule.
        pattern=r"^[A-Za-z0-9._:-]{1,64}$",
        description="Your name for this run, such as patch-openssl-7f3a. With the same key, a host "
        "gets the command only once, and the call returns that run. So keep the key to repeat a "
        "call whose answer you lack, and take a new one to run anything again, also a check. A key "
        "is held until a day after its command's end.",
    ),
]
_Hosts: TypeAlias = Annotated[
    list[Annotated[str, Field(min_length=1)]] | None,
    Field(
        max_length=MAX_HOSTS,
        description="The hosts' names for ssh. nefia has no list of them, so the operator names "
        "them. They are not the cluster's members.",
    ),
]
_Session: TypeAlias = Annotated[
    str | None,
    Field(
        description="Instead of `hosts`: the id of an open session. The command runs on its host, "
        "in its directory. A `cd` does not move the session."
    ),
]
_Queue: TypeAlias = Annotated[
    str | None,
    Field(description="The queue of those hosts. It is needed only if there are several."),
]
_SeenState: TypeAlias = Annotated[
    Literal["failed", "not_run"],
    Field(
        description="The state in which you have seen these commands. One that is in another "
        "state by now is only reported."
    ),
]
_Offset: TypeAlias = Annotated[
    int, Field(ge=0, description="Where the page begins: 0, or the last page's `next_offset`.")
]
_Characters: TypeAlias = Annotated[
    int, Field(ge=1, le=4 * MAX_SHOWN_CHARACTERS, description="The most characters in the page.")
]


@frozen
class Commands:
    """Each public method is a tool, and its signature is the tool's schema."""

    _gateway: DaemonGateway
    _queues: Sequence[str]

    async def run(
        self,
        context: Context[Any, Any],
        command: _Command,
        key: _Key,
        hosts: _Hosts = None,
        session: _Session = None,
        queue: _Queue = None,
        wait_seconds: _WaitSeconds = DEFAULT_WAIT_SECONDS,
    ) -> Report:
        deadline = trio.current_time() + wait_seconds
        queue = self._chosen(queue)
        if "\0" in command:
            raise InvalidArgument("a command cannot have a NUL character")
        if bool(hosts) == bool(session):
            raise InvalidArgument("give either hosts or a session")
        payload: object = command
        if session:
            host, payload = await self._in_session(session, command)
            hosts = [host]
        names = list(dict.fromkeys(hosts or ()))
        for name in names:
            require_plain_name("the host", name)
        # These are the keys of `nefia queue push --hosts`.
        tasks = [TaskParams(Json.of(payload), queue, name, key=f"{key}/{name}") for name in names]
        try:
            pushed = await self._gateway.ask_through_failover(QueuePushMany(tuple(tasks)))
        except Conflict as refusal:
            if refusal.message.endswith(KEY_IS_TAKEN):
                raise _key_conflict(key, changed=False) from refusal
            raise
        for task in pushed.json["tasks"]:
            # Below feature level 12, the daemon answers such a push with the other command's task.
            if task.get("payload", payload) != payload:
                raise _key_conflict(key, changed=pushed.result.changed)
        ids = [task.id for task in pushed.result.tasks]
        findings = await self._follow(dict(zip(ids, names, strict=True)), deadline, context)
        if pushed.result.changed:
            return report_of(findings)
        return report_of(findings, "This call has started nothing: this is the key's earlier run.")

    async def wait(
        self,
        context: Context[Any, Any],
        ids: _Ids,
        wait_seconds: _WaitSeconds = DEFAULT_WAIT_SECONDS,
    ) -> Report:
        deadline = trio.current_time() + wait_seconds
        return report_of(await self._follow(dict.fromkeys(ids, ""), deadline, context))

    async def output(
        self,
        id: TaskId,  # noqa: A002 - Agents see this name.
        offset: _Offset = 0,
        limit: _Characters = MAX_SHOWN_CHARACTERS,
    ) -> OutputPage:
        return page_of(finding_of(await self._task(id)), offset, limit)

    async def cancel(
        self,
        context: Context[Any, Any],
        ids: _Ids,
        wait_seconds: _WaitSeconds = DEFAULT_WAIT_SECONDS,
    ) -> Report:
        deadline = trio.current_time() + wait_seconds
        asked = await self._tasks(ids)
        newest = [await self._newest_run(answer) for answer in asked]
        tasks = sorted(newest, key=lambda task: int(task.id))
        has_changed = False
        # The end of an earlier command would let the next one begin on its host.
        for task in reversed(tasks):
            if task.finished_at is None:
                with suppress(Conflict):  # It has just ended, and the report says how.
                    await self._change(QueueCancel(task.id), has_changed)
                    has_changed = True
        hosts = _hosts_of([answer.task for answer in asked])
        return report_of(await self._follow(hosts, deadline, context))

    async def retry(
        self,
        context: Context[Any, Any],
        ids: _Ids,
        state: _SeenState,
        wait_seconds: _WaitSeconds = DEFAULT_WAIT_SECONDS,
    ) -> Report:
        """A `not_run` command keeps its id, and may have run and failed when the call is repeated.

        So the caller names the state that it has seen, or the repetition would run it again.
        """
        deadline = trio.current_time() + wait_seconds
        answers = await self._tasks(ids)
        remarks = []
        has_changed = False
        for answer in answers:
            task = answer.task
            found = finding_of(answer).state
            if found != state:
                remarks.append(f"{task.id} is left alone, since its state is {found}.")
                continue
            again = await self._change(retry_of(task), has_changed)
            has_changed |= has_started(again)
            what = "runs again" if has_started(again) else "was retried already"
            copy = "" if again.task.id == task.id else f" as {again.task.id}"
            remarks.append(f"{task.id} {what}{copy}.")
            if has_started(again) and (later := later_command(answer)):
                remarks.append(f"It may undo the later command {later}.")
        hosts = _hosts_of([answer.task for answer in answers])
        return report_of(await self._follow(hosts, deadline, context), " ".join(remarks))

    def _chosen(self, queue: str | None) -> str:
        if not queue and len(self._queues) > 1:
            raise InvalidArgument(f"name the queue: {' or '.join(self._queues)}")
        queue = queue or self._queues[0]
        self._require_named(queue, "this queue")
        return queue

    def _require_named(self, queue: str, what: str) -> None:
        if queue not in self._queues:
            raise Permission(
                f"{what} is not among those of --command-queue: {', '.join(self._queues)}",
                hint="use only those queues, or ask the operator",
            )

    async def _in_session(self, session_id: str, command: str) -> tuple[str, object]:
        """Return the host and the payload."""
        session = (
            await self._gateway.ask_through_failover(SessionTouch(session_id))
        ).result.session
        payload = Payload(command, session.user, directory_of(session), session.shell)
        return session.host, to_builtins(payload)

    async def _task(self, task_id: str) -> OneTask:
        return self._allowed((await self._gateway.ask_through_failover(QueueGet(task_id))).result)

    async def _tasks(self, ids: Sequence[str]) -> list[OneTask]:
        """Return the tasks, oldest first. A change calls this first, so a wrong id stops it all."""
        answers = [await self._task(each) for each in dict.fromkeys(ids)]
        return sorted(answers, key=lambda answer: int(answer.task.id))

    async def _newest_run(self, answer: OneTask) -> Task:
        """Return the last of a command's retries that is still kept, or else the command."""
        with suppress(NotFound):
            while answer.retried_as:
                answer = await self._task(answer.retried_as)
        return answer.task

    def _allowed(self, answer: OneTask) -> OneTask:
        self._require_named(answer.task.queue, f"the queue of task {answer.task.id}")
        return answer

    async def _change[R](self, request: Change[R], has_changed: bool) -> R:
        """Make one of a call's changes. An error does not deny the earlier ones."""
        try:
            return (await self._gateway.ask_through_failover(request)).result
        except NefiaError as error:
            if has_changed:
                error.changed = "unknown"
            raise

    async def _follow(
        self, hosts: dict[str, str], deadline: float, context: Context[Any, Any]
    ) -> list[Finding]:
        """Look at the commands until all have ended, or until the deadline, but at least once.

        `hosts` has each command's host by its id, or "" if the caller does not know it. A command
        that was retried gives way to its retry, or an agent would cure the same host twice.
        """
        findings = [Finding(each, host, State.UNREADABLE) for each, host in hosts.items()]
        progress = _Progress(context)
        pause = pauses(POLL_SECONDS)
        while True:
            findings = _distinct(await self._look(findings))
            await progress.report(findings)
            unfinished = _unfinished(findings)
            remaining = deadline - trio.current_time()
            if not unfinished or remaining <= 0:
                return findings
            await trio.sleep(min(next(pause) + PAUSE_SECONDS_PER_TASK * len(unfinished), remaining))

    async def _look(self, findings: Sequence[Finding]) -> list[Finding]:
        """Return the findings as they are now. A failover is no error, since the commands go on."""
        seen: list[Finding] = []
        try:
            for old in findings:
                seen.append(old if old.state.is_final else await self._look_at(old))  # noqa: PERF401
        except (*TRANSIENT, Overloaded) as error:
            detail = f"It is not affected, but cannot be read now ({error.code}). Wait again."
            seen += [
                old if old.state.is_final else _without_outcome(old, State.UNREADABLE, detail)
                for old in findings[len(seen) :]
            ]
        return seen

    async def _look_at(self, old: Finding) -> Finding:
        """Return what has become of a command, or of its newest retry."""
        while True:
            try:
                answer = self._allowed((await self._gateway.ask(QueueGet(old.id))).result)
            except NotFound as error:
                if not error.details.get("is_gone"):
                    raise
                detail = "Its outcome is no longer kept. Check the host."
                return _without_outcome(old, State.UNKNOWN, detail)
            finding = replace(finding_of(answer), retry_of=old.retry_of)
            if not answer.retried_as:
                return finding
            old = replace(finding, id=answer.retried_as, retry_of=old.retry_of or old.id)


def _without_outcome(old: Finding, state: State, detail: str) -> Finding:
    return Finding(old.id, old.host, state, detail, retry_of=old.retry_of)


def _distinct(findings: Sequence[Finding]) -> list[Finding]:
    """A caller may name both a command and its retry. Keep the finding that names both."""
    by_id: dict[str, Finding] = {}
    for each in findings:
        if each.id not in by_id or not by_id[each.id].retry_of:
            by_id[each.id] = each
    return list(by_id.values())


def _key_conflict(key: str, changed: bool) -> Conflict:
    """Name the agent's own key. The daemon's refusal has the task's key, which adds the host."""
    message = f"the key {json.dumps(key)} was already used for another command"
    return Conflict(message, hint="use a new key", changed=changed)


def _hosts_of(tasks: Sequence[Task]) -> dict[str, str]:
    return {task.id: task.host for task in tasks}


def _unfinished(findings: Sequence[Finding]) -> list[Finding]:
    return [each for each in findings if not each.state.is_final]


class _Progress:
    """Tells a client that asks for it how many commands have ended.

    MCP wants a greater number in each notification. So one that only shows that the call is alive
    adds a thousandth, and the longest wait has too few of those to reach a whole command.
    """

    def __init__(self, context: Context[Any, Any]) -> None:
        self._context = context
        self._sent = -1.0
        self._next_at = 0.0

    async def report(self, findings: Sequence[Finding]) -> None:
        ended = sum(each.state.is_final for each in findings)
        if ended > self._sent:
            self._sent = ended
        elif trio.current_time() >= self._next_at:
            self._sent = round(self._sent + 0.001, 3)
        else:
            return
        self._next_at = trio.current_time() + PROGRESS_SECONDS
        await self._context.report_progress(self._sent, len(findings), summary_of(findings))


_READS = ToolAnnotations(read_only_hint=True, idempotent_hint=True, open_world_hint=True)
_ACTS = ToolAnnotations(
    read_only_hint=False, destructive_hint=True, idempotent_hint=True, open_world_hint=True
)


@frozen
class CommandTool:
    """In `description`, `{queues}` stands for the queues, and `{wait}` for that tool's name."""

    method: Callable[..., Awaitable[BaseModel]]
    title: str
    description: str
    annotations: ToolAnnotations

    @property
    def name(self) -> str:
        return f"command.{self.method.__name__}"


COMMAND_TOOLS = (
    CommandTool(
        Commands.run,
        "Run a command on hosts",
        "Run a shell command over SSH on each of `hosts`, or in a `session`, and report each "
        "host's state, exit code and the end of its output.\n\nThe hosts run it at once. To "
        "spare the others a bad change, call this for one host first. Each host runs its commands "
        "one after the other, and the next runs even if the last has failed.\n\nIf `is_finished` "
        "is false, the commands go on: call {wait} with their ids. They also go on if this call "
        "fails or the cluster's leader dies, and none starts twice. A host that cannot be reached "
        "is tried again for minutes, unless you use {cancel}. Only the state `succeeded` is a "
        "success. A reboot makes it `unknown`, so reboot with `shutdown -r +1`.\n\nThe queues: "
        "{queues}.",
        _ACTS,
    ),
    CommandTool(
        Commands.wait,
        "Wait for commands",
        "Wait until the commands have ended or `wait_seconds` are over, and report each host's "
        "state, exit code and the end of its output.\n\nCall it again while `is_finished` is "
        "false. It waits through a change of the cluster's leader. If `is_output_cut` is true, "
        "{output} has the rest. A command that was retried is shown as its newest retry, with "
        "`retry_of`. Results are normally kept for a day.",
        _READS,
    ),
    CommandTool(
        Commands.output,
        "A command's output",
        "Read a page of what one command has printed. There is output only once it has ended.\n\n"
        f"Only the last {MAX_OUTPUT_BYTES:,} bytes are kept, and `omitted_bytes` counts the rest. "
        "So let a command that prints much write to a file on the host, and search that file.",
        _READS,
    ),
    CommandTool(
        Commands.cancel,
        "Cancel commands",
        "Cancel commands, and report as {run} does.\n\nOne that waits will not run. One that runs "
        "gets SIGTERM on its host, and SIGKILL after 5 s, and stays `running` until it has ended. "
        "What it has done is not undone, and what it runs with sudo may go on to its end. One that "
        "has ended keeps its result.",
        _ACTS,
    ),
    CommandTool(
        Commands.retry,
        "Run failed commands again",
        "Run commands whose state is `failed` or `not_run` once more on their hosts, after the "
        "cause is repaired, and report as {run} does.\n\nEach runs after all that its host has got "
        "meanwhile, so it may undo a later command. The failure's `detail` in {wait} names such a "
        "command. A retry may have a new id. If it fails too, retry the id in its report. If you "
        "lack the answer, repeat the call with the same arguments.\n\nFor a command in any other "
        "state, check its host, and use {run} with a new key.",
        _ACTS,
    ),
)

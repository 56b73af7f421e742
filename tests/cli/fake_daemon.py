"""A fake daemon with canned answers on a real socket, for testing commands.

It validates requests as the real daemon does. A canned answer needs only the fields that its test
is about: the other required fields of the action's result are added.
"""

import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from msgspec import NODEFAULT, inspect

from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, encode_answer, encode_error
from nefia.api.losses import Loss, require_accepted
from nefia.base.errors import LossNotAccepted, NefiaError, UnknownAction
from nefia.cli.root import root
from tests.opened import Opened

TASK = {
    "id": "12",
    "queue": "default",
    "host": "",
    "payload": {"a": None},
    "priority": 0,
    "run_at": "2026-01-02T03:04:05.006Z",
    "attempt": 1,
    "state": "leased",
    "worker": "w",
    "token": 7,
    "lease_expires_at": "2026-01-02T03:04:35.006Z",
    "max_attempts": 3,
    "key": "",
    "result": None,
    "error": "",
    "created_at": "2026-01-02T03:04:05.006Z",
    "updated_at": "2026-01-02T03:04:05.006Z",
    "finished_at": None,
}
EVENT = {
    "number": 7,
    "at": "2026-01-02T03:04:05.006Z",
    "kind": "removed",
    "node_id": "node-3",
    "term": 4,
    "index": 12,
    "detail": "voters: node-1, node-2",
    "reason": "broken fan",
}

EMPTY = {inspect.StrType: "", inspect.IntType: 0, inspect.FloatType: 0.0, inspect.BoolType: False}

Answer = dict[str, Any] | NefiaError | Callable[[AdminRequest], Any] | None


class FakeDaemon(Opened):
    """`answers` maps each action to a result, an error, a function that returns either, or None for
    no answer. `requests` records their requests in order. Other actions are refused."""

    def __init__(self, state_dir: Path, *, is_exact: bool = False, **answers: Answer) -> None:
        self._is_exact = is_exact
        self.answers = answers
        self.requests: list[AdminRequest] = []
        self._clients: list[tuple[socket.socket, threading.Thread]] = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(state_dir / "admin.sock"))
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def open(self, stack: ExitStack) -> None:
        self._thread.start()
        stack.callback(self._end)

    def _end(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        for connection, thread in self._clients:
            connection.shutdown(socket.SHUT_RD)  # A client may keep it. What it has sent is read.
            thread.join()
            connection.close()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            thread = threading.Thread(target=self._serve_client, args=(connection,), daemon=True)
            self._clients.append((connection, thread))
            thread.start()

    def _serve_client(self, connection: socket.socket) -> None:
        try:
            # An interrupted command disconnects in the middle of its request.
            with suppress(ConnectionError), connection.makefile("rb") as lines:
                for line in lines:
                    connection.sendall(self._answer(line))
        finally:
            connection.shutdown(socket.SHUT_RDWR)

    def _answer(self, line: bytes) -> bytes:
        request = parse_request(line.rstrip(b"\n"))
        if not isinstance(request, AdminRequest):
            return encode_error(request.seq, request.error)
        if request.action == "kv_connect" and "kv_connect" not in self.answers:
            return encode_answer(request.seq, {})
        if request.action not in self.answers:
            return encode_error(request.seq, UnknownAction(f"no answer for {request.action}"))
        self.requests.append(request)
        answer = self.answers[request.action]
        if callable(answer):
            answer = answer(request)
        if answer is None:
            return b""
        if isinstance(answer, NefiaError):
            return encode_error(request.seq, answer)
        if not self._is_exact:
            answer = completed(answer, inspect.type_info(request.params.result_type()))
        return encode_answer(request.seq, answer)


def completed(value: Any, kind: inspect.Type) -> Any:
    """Return `value` with empty values for the required fields that it lacks, at any depth."""
    match kind, value:
        case inspect.Metadata(), _:
            return completed(value, kind.type)
        case inspect.UnionType(), _:
            is_null = value is None or (value is NODEFAULT and kind.includes_none)
            return None if is_null else completed(value, kind.types[0])
        case inspect.StructType() | inspect.DataclassType(), dict():
            fields = (each for each in kind.fields if each.required or each.encode_name in value)
            return value | {
                each.encode_name: completed(value.get(each.encode_name, NODEFAULT), each.type)
                for each in fields
            }
        case inspect.CollectionType(), list():
            return [completed(each, kind.item_type) for each in value]
        case inspect.DictType(), dict():
            return {key: completed(each, kind.value_type) for key, each in value.items()}
        case _ if value is not NODEFAULT:
            return value
        case inspect.StructType() | inspect.DataclassType() | inspect.DictType(), _:
            return completed({}, kind)
        case inspect.CollectionType(), _:
            return []
    return EMPTY.get(type(kind))


def follower(*, applied_index: int = 4, **status: Any) -> dict[str, Answer]:
    """Return the answers of a follower whose leader has a quorum and a log of four entries."""
    leader = {"id": "node-2", "state": "Leader", "match_index": 4}
    return {
        "history": {"events": []},
        "members": {"members": [leader], "source": "node-2"},
        "status": {"applied_index": applied_index, "is_leader": False, **status},
    }


def losing(code: str, answer: Answer = None) -> Answer:
    """Return an answer that refuses the loss `code` until the request accepts it."""

    def judge(request: AdminRequest) -> Any:
        try:
            require_accepted([Loss(code, f"{code} is lost", "keep it")], request.params.accept)
        except LossNotAccepted as refusal:
            return refusal
        return answer(request) if callable(answer) else answer or {}

    return judge


def sent(request: AdminRequest) -> dict[str, Any]:
    """Return a request's own parameters as the command has sent them."""
    common = ("action", "seq", "request_id", "forward", "consistency")
    return {name: value for name, value in request.raw.items() if name not in common}


def run(*args: str, stdin: str | None = None) -> Result:
    return CliRunner().invoke(root, args, input=stdin, prog_name="nefia")


def ask(tmp_path: Path, action: str, answer: Any, *args: str, **options: Any) -> tuple[Result, Any]:
    """Run a command, and return its result and the one request that it made."""
    is_exact = action in ("status", "members")  # Their commands print every field.
    with FakeDaemon(tmp_path, is_exact=is_exact, **{action: answer}) as daemon:
        result = run(*args, **options)
    assert len(daemon.requests) == 1, result.stderr
    return result, daemon.requests[0]

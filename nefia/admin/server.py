"""The daemon's end of the admin socket: many clients, many requests in flight in each (SPEC 4).

Answers come as they complete: the handler calls back when a change is committed, and gets a task
for a request that takes more than one step. Completed answers are gathered, and one writer per
connection sends all that are ready at once. What a client may cost is bounded: when too many of
its requests are unanswered or their answers unread, no more of its lines are read; when it does
not read at all, it is cut off.

A client's faults and a broken connection end here. Anything but a `NefiaError` out of the handler
is a mistake of ours and ends the daemon.
"""

from __future__ import annotations

import errno
import grp
import os
import secrets
import select
import socket
import stat
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeAlias

import structlog
import trio
from msgspec.structs import replace

from nefia.admin.actions.action import Access
from nefia.admin.actions.table import ACTIONS
from nefia.admin.protocol import (
    REQUEST_ID_BYTES,
    AdminRequest,
    BadLine,
    Handler,
    LineBuffer,
    Reply,
    Result,
    Seq,
    Stream,
    append_answer,
    encode_error,
    encode_event,
    parse_request,
)
from nefia.base.caller import now_asks
from nefia.base.errors import DataInUse, DiskFailed, InvalidConfiguration, NefiaError, Overloaded
from nefia.base.errors import Permission as PermissionRefused
from nefia.base.fairness import YieldBudget, turn
from nefia.base.streams import receive, send_now

CLAIM = "queue_claim"
MAX_CONNECTIONS = 512
MAX_IN_FLIGHT_PER_CONNECTION = 4096
"""Requests read and not yet answered into the socket; beyond it no more are read."""
MAX_ASKED_BYTES = 4 << 20
"""The same in bytes, of requests that are not answered."""
MAX_ASKED_BYTES_OF_ALL = 32 << 20
"""Beyond it no more is read of whoever has more than an equal share of that."""
TASK_BYTES = 8 << 10
"""What a request counts there besides its line, if a task of the event loop performs it."""
READS_AT_A_TIME = 64
"""Of one client; others of its reads wait until these are answered, and nearly all is read."""
MAX_WAITING_PER_CONNECTION = 128
"""Claims that wait for a task. Each is a task of the event loop, and all end with the client."""
WAITS_A_ROUND = 32
"""So many begin in one round of the event loop, whosever they are."""
MAX_UNREAD_BYTES = 1 << 20
"""Answers waiting for a client beyond which none of its reads is begun."""
MAX_UNSENT_BYTES = 64 << 20
"""Beyond it the client is cut off: it asks for changes, and does not read what became of them."""
MAX_UNSENT_BYTES_OF_ALL = 256 << 20
"""With the lines that have not been looked at. Beyond it whoever has most of it is cut off."""
FULL_BUFFERS_LIMIT_BYTES, LEAST_BUFFERS_LIMIT_BYTES = 512 << 20, 64 << 20
"""Between these state limits, the two bounds for all clients shrink with the limit."""
ROUND_BYTES = 128 << 10
"""Of lines that are looked at in one round of the event loop, whoever they come from, so that
heartbeats come between them."""
LINE_COST_BYTES, BAD_LINE_COST_BYTES = 256, 8 << 10
"""What a line counts there besides its bytes: to say what is wrong with one takes long."""
CHUNK_COST_BYTES, TASK_COST_BYTES = 16 << 10, 1 << 10
"""The same of a full read, and of beginning or ending a task."""
READ_CHUNK_BYTES = 64 << 10
SEND_CHUNK_BYTES = 256 << 10
SEND_TIMEOUT_SECONDS = 30.0
"""How long a client may take to read one chunk."""
LAST_ANSWERS_SECONDS = 10.0
"""How long requests may still run for a client that has stopped sending but may be reading."""
LISTEN_BACKLOG = 128
_UCRED = struct.Struct("3i")
"""pid, uid and gid: unix(7)."""
MAX_PATH_BYTES = 107
"""What the kernel takes as the path of a Unix socket."""

Unread: TypeAlias = Callable[[str], None]

_log = structlog.get_logger()


async def serve_admin(
    path: str | Path,
    handler: Handler,
    *,
    proceed: Callable[[], None] = lambda: None,
    unread: Unread = lambda claim: None,
    state_limit: Callable[[], int | None] = lambda: None,
    group: str | None = None,
    task_status: trio.TaskStatus[list[trio.SocketListener]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled. `path` is the socket's; members of `group` may use it too.

    `proceed` is called when `handler` has been given all requests that arrived together, and
    `unread` with the request id of a claim whose client has gone without reading the answer.
    `state_limit` tells the limit in force, in bytes.

    Raises DataInUse if another daemon serves there, InvalidConfiguration if the path or the group
    cannot be, Permission or DiskFailed if the socket cannot be made.
    """
    async with _listening(Path(path), group) as listener:
        clients = _Clients(unread, state_limit)

        async def serve(stream: trio.SocketStream) -> None:
            if len(clients.all) < MAX_CONNECTIONS:
                await serve_connection(stream, handler, proceed, clients)
            else:
                await _turn_away(stream)

        await trio.serve_listeners(serve, [listener], task_status=task_status)


async def serve_connection(
    stream: trio.abc.Stream,
    handler: Handler,
    proceed: Callable[[], None] = lambda: None,
    clients: _Clients | None = None,
) -> None:
    """Serve one client on `stream` until it leaves, and close the stream."""
    async with stream:
        await _Connection(stream, handler, proceed, clients or _Clients()).run()


class _Clients:
    """What the clients of one socket share: the event loop, and room for what they do not read."""

    def __init__(
        self,
        unread: Unread = lambda claim: None,
        state_limit: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._state_limit = state_limit
        self.all: set[_Connection] = set()
        self.unread = unread
        self.asked_bytes = 0
        self.most_asked_bytes = MAX_ASKED_BYTES_OF_ALL
        self.lines = YieldBudget(ROUND_BYTES)
        self.waits = trio.Semaphore(WAITS_A_ROUND)

    def scaled(self, bound_bytes: int) -> int:
        """A bound for all clients, as it is under the state limit: their buffers are memory too."""
        limit_bytes = min(self._state_limit() or FULL_BUFFERS_LIMIT_BYTES, FULL_BUFFERS_LIMIT_BYTES)
        return bound_bytes * max(limit_bytes, LEAST_BUFFERS_LIMIT_BYTES) // FULL_BUFFERS_LIMIT_BYTES

    def make_room(self) -> None:
        """Cut off whoever leaves most unread or unfinished, if all together leave too much."""
        if sum(each.buffered_bytes for each in self.all) > self.scaled(MAX_UNSENT_BYTES_OF_ALL):
            max(self.all, key=lambda each: each.buffered_bytes).give_up()


class _Connection:
    """One client. A request holds its place in flight until its answer is in the socket."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        handler: Handler,
        proceed: Callable[[], None],
        clients: _Clients,
    ) -> None:
        self._stream = stream
        self._handler = handler
        self._proceed = proceed
        self._clients = clients
        self._nursery: trio.Nursery
        self._is_cut = False
        self._reads = trio.Semaphore(READS_AT_A_TIME)
        self._lines = LineBuffer()
        self._in_flight = 0
        self._asked_bytes = 0
        self._untaken_bytes = 0
        """Of a line that has not ended, or has just and waits for its turn."""
        self._waiting = 0
        self._newest_claim = ""
        """The request id of the claim whose answer has gone out last, if nothing has since."""
        self._lines_out = bytearray()
        self._answered = 0
        """How many lines have gone there, each of which holds a place in flight."""
        self._sending_bytes = 0
        self._read_all = False
        self._room = trio.Event()
        self._work = trio.Event()
        self._sent = trio.Event()

    async def run(self) -> None:
        now_asks(_user_of(self._stream))
        self._clients.all.add(self)
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._write)
                self._nursery.start_soon(self._read)
        finally:
            self._cut()
            self._clients.all.remove(self)
            self._clients.asked_bytes -= self._asked_bytes

    @property
    def unsent_bytes(self) -> int:
        return len(self._lines_out) + self._sending_bytes

    @property
    def buffered_bytes(self) -> int:
        return 0 if self._is_cut else self.unsent_bytes + self._untaken_bytes

    async def _read(self) -> None:
        try:
            while data := await receive(self._stream, READ_CHUNK_BYTES):
                if len(data) == READ_CHUNK_BYTES:  # only to keep it takes a while
                    await self._clients.lines.spend(CHUNK_COST_BYTES)
                await self._take_in_turns(self._lines.feed(data))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            await self._cut_in_turn(unread=True)  # only what is unread makes an end break
            return
        await self._take_in_turns(self._lines.finish())
        self._read_all = True
        self._work.set()
        if _hung_up(self._stream):
            # Nobody is left to answer, and a claim that waits must not lease a task to nobody.
            await self._cut_in_turn()
        else:
            self._nursery.cancel_scope.deadline = trio.current_time() + LAST_ANSWERS_SECONDS

    async def _write(self) -> None:
        """Send answers until all that will ever come are sent."""
        while self._in_flight or not self._read_all:
            await self._work.wait()
            self._work = trio.Event()
            lines, answered = self._lines_out, self._answered
            self._lines_out, self._answered = bytearray(), 0
            if not await self._send(lines):
                return
            self._have_sent(answered)

    async def _cut_in_turn(self, *, unread: bool = False) -> None:
        """Many may end at once, each with all that it has asked for."""
        self._write_off(unread=unread)  # first: what its claims bring meanwhile is given back
        await self._clients.lines.spend(self._in_flight * TASK_COST_BYTES)
        self._cut()

    async def _take_in_turns(self, lines: list[bytes | None]) -> None:
        allowance = self._clients.lines
        self._clients.most_asked_bytes = self._clients.scaled(MAX_ASKED_BYTES_OF_ALL)
        for line in lines:
            while self._is_full():
                self._room = trio.Event()
                self._proceed()
                await self._room.wait()
            if not allowance.covers(LINE_COST_BYTES + len(line or b"")):
                self._proceed()
                await allowance.renewed()
            self._take(line)
        self._untaken_bytes = self._lines.begun_bytes
        if self._untaken_bytes > MAX_UNSENT_BYTES_OF_ALL // MAX_CONNECTIONS:
            self._clients.make_room()
        self._proceed()

    def _is_full(self) -> bool:
        if self._in_flight >= MAX_IN_FLIGHT_PER_CONNECTION or self._asked_bytes >= MAX_ASKED_BYTES:
            return True
        has_its_share = self._asked_bytes >= MAX_ASKED_BYTES_OF_ALL // MAX_CONNECTIONS
        return has_its_share and self._clients.asked_bytes > self._clients.most_asked_bytes

    def _count(self, asked_bytes: int) -> None:
        """More that is not answered, or less."""
        if not self._is_cut:
            self._asked_bytes += asked_bytes
            self._clients.asked_bytes += asked_bytes

    def _take(self, line: bytes | None) -> None:
        self._in_flight += 1
        request = parse_request(line)
        if isinstance(request, BadLine):
            self._clients.lines.charge(BAD_LINE_COST_BYTES)
            self._reply(request.seq, 0, request.error)
            return
        self._count(len(request.line))
        reply = partial(self._reply, request.seq, len(request.line))
        if request.action == CLAIM:
            if request.wait_ms and not request.request_id:
                request = replace(request, request_id=secrets.token_hex(REQUEST_ID_BYTES))
            reply = partial(self._reply_to_claim, request)
        if rest := self._handler(request, reply):
            if isinstance(rest, AsyncGenerator):
                self._nursery.start_soon(self._follow, request.seq, rest, reply)
            elif ACTIONS[request.action].access is Access.READ:
                self._start(partial(self._answer_read, rest))
            elif request.wait_ms:
                self._let_wait(reply, rest)
            else:
                self._start(rest)

    def _start(self, answer: Callable[[], Awaitable[None]]) -> None:
        async def counted() -> None:
            await answer()
            self._count(-TASK_BYTES)
            self._room.set()

        self._count(TASK_BYTES)
        self._clients.lines.charge(TASK_COST_BYTES)
        self._nursery.start_soon(counted)

    async def _answer_read(self, answer: Callable[[], Awaitable[None]]) -> None:
        """What is read can be large, so that it is made only for a client that takes it."""
        async with self._reads:
            await answer()
            while self.unsent_bytes > MAX_UNREAD_BYTES:
                await self._sent.wait()

    def _let_wait(self, reply: Reply, claim: Callable[[], Awaitable[None]]) -> None:
        if self._waiting >= MAX_WAITING_PER_CONNECTION:
            most = f"{MAX_WAITING_PER_CONNECTION} claims of this client wait already, its most"
            reply(Overloaded(most, hint="use more connections"))
            return
        self._waiting += 1
        self._nursery.start_soon(self._wait, claim)

    async def _wait(self, claim: Callable[[], Awaitable[None]]) -> None:
        await turn(self._clients.waits)
        await claim()
        self._waiting -= 1

    async def _follow(self, seq: Seq, stream: Stream, reply: Reply) -> None:
        """Send what a stream brings; more is taken from it when that has been read.

        Each line of it holds a place in flight until it is in the socket, as an answer does.
        """
        async with aclosing(stream):
            try:
                async for events in stream:
                    self._in_flight += len(events)
                    for event in events:
                        self._lines_out += encode_event(seq, event)
                        self._line_goes_out()
                    while self._lines_out or self._sending_bytes:
                        await self._sent.wait()
            except NefiaError as error:
                reply(error)

    def _reply(self, seq: Seq, asked_bytes: int, result: Result) -> None:
        if self._is_cut:
            return
        self._count(-asked_bytes)
        if isinstance(result, NefiaError):
            self._lines_out += encode_error(seq, result)
        else:
            append_answer(self._lines_out, seq, result)
        self._line_goes_out()

    def _reply_to_claim(self, claim: AdminRequest, result: Result) -> None:
        self._reply(claim.seq, len(claim.line), result)
        if isinstance(result, NefiaError) or not claim.request_id:
            return
        if self._is_cut:
            self._clients.unread(claim.request_id)
        else:
            self._newest_claim = claim.request_id

    def _line_goes_out(self) -> None:
        self._newest_claim = ""
        self._answered += 1
        if self._answered == self._in_flight:
            self._send_now()  # all that this client has asked for: there is nothing to wait for
        else:
            self._work.set()
        if self.unsent_bytes > MAX_UNSENT_BYTES:
            self.give_up()
        elif self.unsent_bytes > MAX_UNSENT_BYTES_OF_ALL // MAX_CONNECTIONS:
            self._clients.make_room()

    def _send_now(self) -> None:
        """What the kernel does not take at once is left to `write`."""
        del self._lines_out[: send_now(self._stream, [self._lines_out])]
        if not self._lines_out:
            answered, self._answered = self._answered, 0
            self._have_sent(answered)
        if self._lines_out or self._read_all:
            self._work.set()

    def _have_sent(self, answers: int) -> None:
        self._in_flight -= answers
        self._room.set()
        self._sent.set()
        self._sent = trio.Event()

    async def _send(self, data: bytearray) -> bool:
        self._sending_bytes = len(data)
        for start in range(0, len(data), SEND_CHUNK_BYTES):
            chunk = data[start : start + SEND_CHUNK_BYTES]
            with trio.move_on_after(SEND_TIMEOUT_SECONDS) as patience:
                try:
                    await self._stream.send_all(chunk)
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    await self._cut_in_turn()
                    return False
            if patience.cancelled_caught:
                self.give_up()
                return False
            self._sending_bytes -= len(chunk)
        return True

    def give_up(self) -> None:
        _log.warning("admin_client_cut_off", buffered_bytes=self.buffered_bytes)
        self._cut()

    def _cut(self) -> None:
        self._write_off()
        self._nursery.cancel_scope.cancel()

    def _write_off(self, *, unread: bool = False) -> None:
        """From now on nothing is kept for it. `unread`: nor has it read the last of its answers."""
        if self._newest_claim and (unread or self.unsent_bytes):
            self._clients.unread(self._newest_claim)
            self._newest_claim = ""
        self._is_cut = True
        self._lines, self._lines_out = LineBuffer(), bytearray()


def _user_of(stream: trio.abc.Stream) -> str:
    """By number, since to look up its name may take as long as a directory of users hangs."""
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != socket.AF_UNIX:
        return ""
    credentials = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    _, uid, _ = _UCRED.unpack(credentials)
    return "root" if uid == 0 else f"uid {uid}"


def _hung_up(stream: trio.abc.Stream) -> bool:
    """Whether the other end is closed altogether, and not only for sending."""
    if not isinstance(stream, trio.SocketStream):
        return False
    poll = select.poll()
    poll.register(stream.socket.fileno(), 0)
    return any(events & select.POLLHUP for _, events in poll.poll(0))


async def _turn_away(stream: trio.abc.Stream) -> None:
    error = Overloaded(f"the daemon serves {MAX_CONNECTIONS} clients already, its most")
    async with stream:
        with trio.move_on_after(SEND_TIMEOUT_SECONDS):
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await stream.send_all(encode_error(None, error))


@asynccontextmanager
async def _listening(path: Path, group: str | None) -> AsyncIterator[trio.SocketListener]:
    """A listener at `path`, whose socket file goes with it unless somebody has replaced it."""
    if len(os.fsencode(path)) > MAX_PATH_BYTES:
        raise InvalidConfiguration(
            f"the admin socket's path, {path}, is longer than the {MAX_PATH_BYTES} bytes that a "
            "Unix socket's can have",
            hint="choose a shorter state directory",
        )
    group_id = _group_id(group)
    try:
        _remove_stale(path)
        listener, made = _listen(path, group_id)
    except PermissionError as error:
        raise PermissionRefused(f"cannot make the admin socket {path}: {error.strerror}") from None
    except OSError as error:
        raise DiskFailed(
            f"cannot make the admin socket {path}: {error.strerror}",
            full=error.errno in (errno.ENOSPC, errno.EDQUOT),
        ) from None
    async with listener:
        try:
            yield listener
        finally:
            _remove(path, made)


def _group_id(group: str | None) -> int | None:
    if group is None:
        return None
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise InvalidConfiguration(f'admin_group: there is no group "{group}"') from None


def _remove_stale(path: Path) -> None:
    """Make way at `path`, unless somebody answers there or it is no socket at all."""
    try:
        found = path.lstat()
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(found.st_mode):
        raise DataInUse(f"{path} is where the admin socket belongs, but is no socket")
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(os.fspath(path))
        except (ConnectionRefusedError, FileNotFoundError):
            _remove(path, found)
            return
        except BlockingIOError:
            pass  # Its backlog is full: somebody is there, if only frozen.
    raise DataInUse(f"another daemon serves {path}", socket=os.fspath(path))


def _remove(path: Path, made: os.stat_result) -> None:
    try:
        found = path.lstat()
        if (found.st_dev, found.st_ino) == (made.st_dev, made.st_ino):
            path.unlink()
    except FileNotFoundError:
        pass


def _listen(path: Path, group_id: int | None) -> tuple[trio.SocketListener, os.stat_result]:
    server = socket.socket(socket.AF_UNIX)
    try:
        server.setblocking(False)
        # Linux gives the file the mode of the unbound socket: there is no moment of wider rights.
        os.fchmod(server.fileno(), 0o600)
        server.bind(os.fspath(path))
        if group_id is not None:
            _open_to_group(path, group_id)
        server.listen(LISTEN_BACKLOG)
        return trio.SocketListener(trio.socket.from_stdlib_socket(server)), path.lstat()
    except BaseException:
        server.close()
        raise


def _open_to_group(path: Path, group_id: int) -> None:
    os.chown(path, -1, group_id)
    path.chmod(0o660)
    directory = path.parent.stat()
    reachable = directory.st_mode & (0o010 if directory.st_gid == group_id else 0o001)
    if not reachable:
        # The group may pass through the state directory, but neither list nor read it.
        os.chown(path.parent, -1, group_id)
        path.parent.chmod(stat.S_IMODE(directory.st_mode) & 0o700 | 0o010)

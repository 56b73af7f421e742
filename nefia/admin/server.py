"""The admin server: many clients on one Unix socket, each with many requests in flight.

Answers are sent in the order in which they complete. The changes that arrive together are proposed
or forwarded together, and answered together, without a task. Any other request goes to the handler
and gets a task, and so does a change for a leader below feature level 4. One writer for each
connection sends all completed answers at once.

Whoever can open the admin socket is trusted. The portal and the workers have sockets of their own,
which serve only their actions: see `serve_portal` and `serve_workers`.

The cost of a client is bounded. While too many of its requests are unanswered or its answers
unread, the server stops reading from it. A client that does not read at all is disconnected.

At the limit of connections, a new client takes the place of an idle one that has sent `kv_connect`.
If none is idle, as when all wait for a frozen leader, it may still ask about the cluster's status.

A *claim* is a worker's request for queued tasks. If the worker leaves without reading the answer,
or the outcome is unknown, the server reports the claim as *unread*, so that its tasks are given
back (`actions.requeue`).

A client's faults and broken connections are handled here. Any exception from the handler other than
a `NefiaError` is a bug, and stops the daemon.
"""

import os
import select
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path

import structlog
import trio

from nefia.admin.actions.requeue import with_delivery
from nefia.admin.actions.table import ACTIONS, COMMANDS
from nefia.admin.parser import parse_request
from nefia.admin.protocol import (
    AdminRequest,
    Answers,
    BadLine,
    Handler,
    LineBuffer,
    Proposer,
    Reply,
    Requeue,
    Result,
    Seq,
    Stream,
    encode_answer,
    encode_answers,
    encode_error,
    encode_event,
)
from nefia.admin.socket_file import listening
from nefia.api.action import Access
from nefia.api.hub import portal
from nefia.api.kv import KvConnect
from nefia.base.caller import set_caller
from nefia.base.errors import (
    NefiaError,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Permission,
    TooLarge,
)
from nefia.base.fairness import YieldBudget, acquire_at_once, turn
from nefia.base.open_files import is_in_reserve
from nefia.base.streams import peer_uid, receive, send_now

CLAIMS = frozenset({"queue_claim", "queue_exchange"})
MAX_CONNECTIONS = 512
MAX_SPARE_CONNECTIONS = 64
SPARE_SECONDS = 30.0
"""Beyond its limit, the admin socket takes this many clients for this long, and only for reads."""
OF_PROGRAMS = ("kv_", "queue_", "session_", "watch")
"""How the actions begin that programs send in numbers. A spare connection does not serve them."""
MAX_IN_FLIGHT_PER_CONNECTION = 4096
"""The most requests that were read but whose answers are not yet in the socket. At this limit the
server stops reading from the client."""
MAX_ASKED_BYTES = 4 << 20
"""The most bytes of unanswered requests of one client."""
MAX_ASKED_BYTES_OF_ALL = 32 << 20
"""When all clients together have more unanswered bytes than this, the server stops reading from
those that have more than an equal share."""
TASK_BYTES = 8 << 10
"""The bytes that a request counts in addition to its line if a task performs it."""
MAX_CONCURRENT_READS = 64
"""The most concurrent reads of one client. Each keeps its slot until the client has taken nearly
all of its answers."""
MAX_WAITING_PER_CONNECTION = 128
"""The most claims of one client that wait for a task. Each is a Trio task, and all of them are
cancelled when the client leaves."""
WAITS_PER_ROUND = 32
"""The most waiting claims that start in one round of the event loop, for all clients together."""
MAX_UNREAD_BYTES = 1 << 20
"""While a client has more unread answers than this, none of its reads starts."""
MAX_UNSENT_BYTES = 64 << 20
"""A client with more unsent answers than this is disconnected. It keeps sending changes without
reading their results."""
MAX_UNSENT_BYTES_OF_ALL = 256 << 20
"""The limit on unsent answers and unparsed lines of all clients. Above it, the client that has the
most is disconnected."""
FULL_BUFFERS_LIMIT_BYTES = 512 << 20
"""With a smaller `state_limit` than this, the limits for all clients shrink in proportion."""
LEAST_BUFFERS_LIMIT_BYTES = 64 << 20
"""Below this `state_limit`, they shrink no further."""
ROUND_BYTES = 128 << 10
"""The bytes of requests that are parsed in one round of the event loop, for all clients together,
so that heartbeats get through in between. The four costs below are charged to it too."""
LINE_COST_BYTES = 256
"""The cost of a line, in addition to its length."""
BAD_LINE_COST_BYTES = 8 << 10
"""The cost of explaining what is wrong with a line."""
CHUNK_COST_BYTES = 16 << 10
"""The cost of a full read from the socket."""
TASK_COST_BYTES = 1 << 10
"""The cost of starting or ending a task."""
READ_CHUNK_BYTES = 64 << 10
SEND_CHUNK_BYTES = 256 << 10
SEND_TIMEOUT_SECONDS = 30.0
"""How long a client may take to read one chunk."""
LAST_ANSWERS_SECONDS = 10.0
"""How long requests keep running for a client that has closed only its sending side."""
PORTAL_LINE_BYTES = 128 << 10
"""The longest request of the portal. It has room for the claims of a large token."""
PORTAL_ROUND_BYTES = 8 << 10
"""`ROUND_BYTES` for the portal's socket."""

_log = structlog.get_logger()


async def serve_admin(
    path: str | Path,
    handler: Handler,
    *,
    propose: Proposer | None = None,
    unread: Requeue = lambda claim: None,
    state_limit: Callable[[], int | None] = lambda: None,
    group: str | None = None,
    task_status: trio.TaskStatus[list[trio.SocketListener]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve on the socket `path` until cancelled. Members of `group` may connect too.

    Without `propose`, `handler` performs all requests. `unread` is called with each claim whose
    client left without reading the answer. `state_limit` returns the current state limit in bytes.

    Raises the errors of `socket_file.listening`.
    """
    async with listening(Path(path), group) as listener:
        clients = _Clients(unread, state_limit)
        clients.spare = _Clients(unread, state_limit)
        serve = partial(_admit, handler, propose, clients)
        await trio.serve_listeners(serve, [listener], task_status=task_status)


async def serve_portal(
    path: str | Path,
    handler: Handler,
    *,
    uid: int | None = None,
    task_status: trio.TaskStatus[list[trio.SocketListener]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve only the portal's actions on `path`, which only `uid` or else this user can open.

    It shares no limit with the admin socket. Raises the errors of `socket_file.listening`.
    """
    async with listening(Path(path), None, owner=os.geteuid() if uid is None else uid) as listener:
        serve = partial(_admit, handler, None, _PortalClients())
        await trio.serve_listeners(serve, [listener], task_status=task_status)


async def serve_workers(
    listener: trio.SocketListener,
    handler: Handler,
    *,
    unread: Requeue,
    state_limit: Callable[[], int | None],
) -> None:
    """Serve the workers' socket until cancelled. `handler` decides what a worker may ask for.

    The socket shares no limit with the admin socket. A connection has one request in flight: the
    handler may have to look up a task first, and a later request must not overtake that one.
    """
    clients = _Clients(unread, state_limit)
    clients.max_in_flight = 1
    clients.may_use_reserve = False
    await trio.serve_listeners(partial(_admit, handler, None, clients), [listener])


async def _admit(
    handler: Handler, propose: Proposer | None, clients: _Clients, stream: trio.SocketStream
) -> None:
    why_full = ""
    if len(clients.all) >= clients.max_connections:
        why_full = f"has reached its limit of {clients.max_connections} clients"
    elif not clients.may_use_reserve and is_in_reserve(stream.socket.fileno()):
        why_full = "is near its limit on open files"
    if not why_full or clients.close_longest_idle():
        await serve_connection(stream, handler, propose, clients)
    elif clients.spare and len(clients.spare.all) < MAX_SPARE_CONNECTIONS:
        with trio.move_on_after(SPARE_SECONDS):
            await serve_connection(stream, _only_status(handler, why_full), None, clients.spare)
    else:
        await _reject(stream, why_full)


def _only_status(handler: Handler, why_full: str) -> Handler:
    def handle(
        request: AdminRequest, reply: Reply
    ) -> Callable[[], Awaitable[None]] | Stream | None:
        if request.params.reads_only and not request.action.startswith(OF_PROGRAMS):
            return handler(request, reply)
        reply(Overloaded(f"the daemon {why_full}"))
        return None

    return handle


async def serve_connection(
    stream: trio.abc.Stream,
    handler: Handler,
    propose: Proposer | None = None,
    clients: _Clients | None = None,
) -> None:
    """Serve one client on `stream` until it leaves, and close the stream."""
    async with stream:
        await _Connection(stream, handler, propose, clients or _Clients()).run()


class _Clients:
    """The budgets that all clients of one socket share: time on the event loop, and buffers."""

    def __init__(
        self,
        unread: Requeue = lambda claim: None,
        state_limit: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._state_limit = state_limit
        self.all: set[_Connection] = set()
        self.closable: dict[_Connection, None] = {}
        """The connections that have sent `kv_connect`, in the order of their last requests."""
        self.unread = unread
        self.request_bytes = 0
        self.max_request_bytes = MAX_ASKED_BYTES_OF_ALL
        self.lines = YieldBudget(ROUND_BYTES)
        self.waits = trio.Semaphore(WAITS_PER_ROUND)
        self.max_connections = MAX_CONNECTIONS
        self.spare: _Clients | None = None
        """The clients beyond `max_connections`, if this socket takes any."""
        self.may_use_reserve = True
        """Whether they are served even if few open files are left."""
        self.max_in_flight = MAX_IN_FLIGHT_PER_CONNECTION
        self.parse = parse_request

    def scaled(self, bound_bytes: int) -> int:
        """Scale a limit for all clients by the state limit, since their buffers take memory too."""
        limit_bytes = min(self._state_limit() or FULL_BUFFERS_LIMIT_BYTES, FULL_BUFFERS_LIMIT_BYTES)
        return bound_bytes * max(limit_bytes, LEAST_BUFFERS_LIMIT_BYTES) // FULL_BUFFERS_LIMIT_BYTES

    def close_longest_idle(self) -> bool:
        """Close the `closable` connection that is idle for longest, or return False."""
        idle = next((each for each in self.closable if each.is_idle), None)
        if idle is None:
            return False
        self.forget(idle)
        idle.disconnect()
        return True

    def forget(self, connection: _Connection) -> None:
        self.all.discard(connection)
        self.closable.pop(connection, None)

    def note_use(self, connection: _Connection) -> None:
        """Make `connection` the last of the `closable` ones."""
        self.closable.pop(connection, None)
        self.closable[connection] = None

    def evict_largest(self) -> None:
        """Disconnect the client with the largest buffers if all together exceed their limit."""
        if sum(each.buffered_bytes for each in self.all) > self.scaled(MAX_UNSENT_BYTES_OF_ALL):
            max(self.all, key=lambda each: each.buffered_bytes).evict()


class _PortalClients(_Clients):
    """The budgets of the portal's socket. Its process reads the internet, and is not trusted."""

    def __init__(self) -> None:
        super().__init__()
        self.lines = YieldBudget(PORTAL_ROUND_BYTES)
        self.max_connections = portal.MAX_CONNECTIONS
        self.max_in_flight = 1
        self.parse = _parse_for_portal


def _parse_for_portal(line: bytes | None) -> AdminRequest | BadLine:
    if line is None or len(line) > PORTAL_LINE_BYTES:
        return BadLine(None, TooLarge(f"the line is longer than {PORTAL_LINE_BYTES} bytes"))
    request = parse_request(line)
    if isinstance(request, AdminRequest) and ACTIONS[request.action].access is not Access.PORTAL:
        refused = Permission(f"the portal's socket does not serve {request.action}")
        return BadLine(request.seq, refused)
    return request


class _Connection:
    """One client. A request counts as in flight until its answer is in the socket."""

    def __init__(
        self,
        stream: trio.abc.Stream,
        handler: Handler,
        propose: Proposer | None,
        clients: _Clients,
    ) -> None:
        self._stream = stream
        self._handler = handler
        self._propose = propose
        self._changes: list[AdminRequest] = []
        """The requests for `_propose`. They are handed over before this task yields."""
        channel = trio.open_memory_channel[AdminRequest](MAX_IN_FLIGHT_PER_CONNECTION)
        self._forward_sender, self._forward_receiver = channel
        """Carries changes from `_reply_all`, which runs in any task, to `_forward`."""
        self._clients = clients
        self._nursery: trio.Nursery
        self._is_disconnected = False
        self._reads = trio.Semaphore(MAX_CONCURRENT_READS)
        self._lines = LineBuffer()
        self._in_flight = 0
        self._request_bytes = 0
        self._unparsed_bytes = 0
        """The bytes of a line that is incomplete, or complete and waiting to be parsed."""
        self._waiting = 0
        """The number of claims that wait for a task."""
        self._newest_claim: AdminRequest | None = None
        """The claim that the last answer was for, if any."""
        self._lines_out = bytearray()
        self._answered = 0
        """The number of lines in `_lines_out`. Each of them counts as in flight."""
        self._sending_bytes = 0
        """The bytes that `_write` has taken from `_lines_out`, and has yet to send."""
        self._read_all = False
        self._room = trio.Event()
        """Wakes the reader, which waits while the client is at a limit."""
        self._work = trio.Event()
        """Wakes the writer."""
        self._sent = trio.Event()
        """Set, and replaced, whenever answers have gone into the socket."""

    async def run(self) -> None:
        set_caller(_user_of(self._stream))
        self._clients.all.add(self)
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._write)
                self._nursery.start_soon(self._read)
                self._nursery.start_soon(self._forward)
        finally:
            self._discard(unread=self._sending_bytes > 0)
            self._clients.forget(self)
            self._clients.request_bytes -= self._request_bytes

    @property
    def is_idle(self) -> bool:
        return not (self._in_flight or self._unparsed_bytes)

    @property
    def unsent_bytes(self) -> int:
        return len(self._lines_out) + self._sending_bytes

    @property
    def buffered_bytes(self) -> int:
        return 0 if self._is_disconnected else self.unsent_bytes + self._unparsed_bytes

    async def _read(self) -> None:
        try:
            while data := await receive(self._stream, READ_CHUNK_BYTES):
                if len(data) == READ_CHUNK_BYTES:  # Even buffering this much takes time.
                    await self._clients.lines.spend(CHUNK_COST_BYTES)
                await self._dispatch_all(self._lines.feed(data))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            # A Unix socket is reset only if the other end closed it with unread data.
            await self._disconnect_fairly(unread=True)
            return
        await self._dispatch_all(self._lines.finish())
        self._read_all = True
        self._work.set()
        if _hung_up(self._stream):
            # No client is left to answer, and a waiting claim must not lease a task for it.
            await self._disconnect_fairly()
        else:
            self._nursery.cancel_scope.deadline = trio.current_time() + LAST_ANSWERS_SECONDS

    async def _write(self) -> None:
        """Send answers until the client has stopped sending and all of them are out."""
        while self._in_flight or not self._read_all:
            await self._work.wait()
            self._send_now()
            self._work = trio.Event()
            lines = self._lines_out
            answered = self._answered
            self._lines_out = bytearray()
            self._answered = 0
            if not await self._send(lines):
                return
            self._mark_sent(answered)
        self._forward_sender.close()

    async def _forward(self) -> None:
        """Start the tasks of the changes that no batch has taken, as this connection's caller."""
        async for request in self._forward_receiver:
            self._count(-TASK_BYTES)
            self._handle(request)

    async def _disconnect_fairly(self, *, unread: bool = False) -> None:
        """Disconnect within the shared budget, since many busy clients may leave at once."""
        self._discard(unread=unread)  # First, so that tasks claimed meanwhile are requeued.
        await self._clients.lines.spend(self._in_flight * TASK_COST_BYTES)
        self.disconnect()

    async def _dispatch_all(self, lines: list[bytes | None]) -> None:
        budget = self._clients.lines
        costs = [LINE_COST_BYTES + len(line or b"") for line in lines]
        if self._in_flight or len(lines) > 1:  # Otherwise the client is below every limit.
            self._clients.max_request_bytes = self._clients.scaled(MAX_ASKED_BYTES_OF_ALL)
        if len(lines) > 1:  # A yield between two changes would put them into separate entries.
            await budget.renew_for(sum(costs))
        for line, cost_bytes in zip(lines, costs, strict=True):
            while self._is_full():
                self._room = trio.Event()
                self._propose_changes()
                await self._room.wait()
            if not budget.covers(cost_bytes):
                self._propose_changes()
                await budget.renewed()
            self._dispatch(line)
        if self in self._clients.closable:
            self._clients.note_use(self)
        self._unparsed_bytes = self._lines.begun_bytes
        if self._unparsed_bytes > MAX_UNSENT_BYTES_OF_ALL // MAX_CONNECTIONS:
            self._clients.evict_largest()
        self._propose_changes()

    def _propose_changes(self) -> None:
        if self._changes and self._propose:
            changes = self._changes
            self._changes = []
            self._propose(changes, self._reply_all)

    def _is_full(self) -> bool:
        if self._in_flight >= self._clients.max_in_flight or self._request_bytes >= MAX_ASKED_BYTES:
            return True
        has_its_share = self._request_bytes >= MAX_ASKED_BYTES_OF_ALL // MAX_CONNECTIONS
        return has_its_share and self._clients.request_bytes > self._clients.max_request_bytes

    def _count(self, request_bytes: int) -> None:
        """Adjust the count of unanswered bytes."""
        if not self._is_disconnected:
            self._request_bytes += request_bytes
            self._clients.request_bytes += request_bytes

    def _dispatch(self, line: bytes | None) -> None:
        self._in_flight += 1
        request = self._clients.parse(line)
        if isinstance(request, BadLine):
            self._clients.lines.charge(BAD_LINE_COST_BYTES)
            self._add_lines(encode_error(request.seq, request.error), 1)
            return
        if request.action in CLAIMS:
            request = with_delivery(request)
        elif request.action == KvConnect.action:
            self._clients.note_use(self)
        if self._propose and is_one_command(request):
            # One that may be forwarded reserves the room for its task.
            self._count(len(request.line) + (TASK_BYTES if request.forward else 0))
            self._changes.append(request)
        else:
            self._count(len(request.line))
            self._handle(request)

    def _handle(self, request: AdminRequest) -> None:
        reply = partial(self._reply_to, request)
        if rest := self._handler(request, reply):
            if isinstance(rest, AsyncGenerator):
                self._nursery.start_soon(self._stream_events, request.seq, rest, reply)
            elif ACTIONS[request.action].access is Access.READ:
                self._start(partial(self._answer_read, rest))
            elif request.wait_ms:
                self._start_waiting(reply, rest)
            elif request.delivery:
                self._start(partial(self._answer_claim, request, rest))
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

    async def _answer_claim(
        self, claim: AdminRequest, answer: Callable[[], Awaitable[None]]
    ) -> None:
        """Perform a claim that does not wait. Its commit goes on even if the client leaves."""
        try:
            await answer()
        except trio.Cancelled:
            self._clients.unread(claim)
            raise

    async def _answer_read(self, answer: Callable[[], Awaitable[None]]) -> None:
        """Perform a read, and keep its slot until the client has taken most of its answers."""
        await acquire_at_once(self._reads)
        try:
            await answer()
            while self.unsent_bytes > MAX_UNREAD_BYTES:
                await self._sent.wait()
        finally:
            self._reads.release()

    def _start_waiting(self, reply: Reply, claim: Callable[[], Awaitable[None]]) -> None:
        if self._waiting >= MAX_WAITING_PER_CONNECTION:
            most = f"a connection can have at most {MAX_WAITING_PER_CONNECTION} waiting claims"
            reply(Overloaded(most, hint="use more connections"))
            return
        self._waiting += 1
        self._nursery.start_soon(self._wait, claim)

    async def _wait(self, claim: Callable[[], Awaitable[None]]) -> None:
        await turn(self._clients.waits)
        await claim()
        self._waiting -= 1

    async def _stream_events(self, seq: Seq, stream: Stream, reply: Reply) -> None:
        """Send the events of a stream, and fetch more only when they have been sent.

        Each event counts as in flight until it is in the socket, as an answer does.
        """
        async with aclosing(stream):
            try:
                async for events in stream:
                    self._in_flight += len(events)
                    for event in events:
                        self._add_lines(encode_event(seq, event), 1)
                    while self._lines_out or self._sending_bytes:
                        await self._sent.wait()
            except NefiaError as error:
                reply(error)

    def _reply_all(self, results: Answers) -> None:
        """Answer with the results of `_propose`, except for the changes that must be forwarded."""
        answers = []
        answered_bytes = 0
        for answer in results:
            request, result = answer
            if request.forward:
                if type(result) is NotLeader:  # Its subclass `NotForwarded` is a final answer.
                    self._forward_sender.send_nowait(request)
                    continue
                self._count(-TASK_BYTES)
            answers.append(answer)
            answered_bytes += len(request.line)
        # A claim is answered by itself, since its tasks return if its answer is not read.
        if len(answers) > 1 and CLAIMS.isdisjoint([request.action for request, _ in answers]):
            self._count(-answered_bytes)
            self._add_lines(encode_answers(answers), len(answers))
        else:
            for request, result in answers:
                self._reply_to(request, result)

    def _reply_to(self, request: AdminRequest, result: Result) -> None:
        if not self._is_disconnected:
            self._count(-len(request.line))
            self._add_lines(encode_answer(request.seq, result), 1)
        if not request.delivery:
            return
        if isinstance(result, NefiaError):
            if isinstance(result, OutcomeUnknown):  # A worker that is stopping will not ask again.
                self._clients.unread(request)
        elif self._is_disconnected:
            self._clients.unread(request)
        else:
            self._newest_claim = request

    def _add_lines(self, lines: bytes, count: int) -> None:
        if self._is_disconnected:
            return
        self._lines_out += lines
        self._newest_claim = None
        self._answered += count
        if self._answered == self._in_flight or (count > 1 and not self._sending_bytes):
            self._send_now()  # There is nothing to batch with, or this is a batch already.
        elif self._answered == count:  # These are the first lines that wait.
            self._work.set()
        unsent_bytes = len(self._lines_out) + self._sending_bytes
        if unsent_bytes > MAX_UNSENT_BYTES:
            self.evict()
        elif unsent_bytes > MAX_UNSENT_BYTES_OF_ALL // MAX_CONNECTIONS:
            self._clients.evict_largest()

    def _send_now(self) -> None:
        """Send without waiting, and leave to `_write` what the kernel does not take."""
        if 0 < len(self._lines_out) <= SEND_CHUNK_BYTES:
            # The rest is never empty, since a plain socket holds nothing back.
            self._lines_out[:] = send_now(self._stream, bytes(self._lines_out)) or b""
        if not self._lines_out:
            answered = self._answered
            self._answered = 0
            self._mark_sent(answered)
        if self._lines_out or self._read_all:
            self._work.set()

    def _mark_sent(self, answers: int) -> None:
        self._in_flight -= answers
        self._room.set()
        self._sent.set()
        self._sent = trio.Event()

    async def _send(self, data: bytearray) -> bool:
        self._sending_bytes = len(data)
        for start in range(0, len(data), SEND_CHUNK_BYTES):
            chunk = data[start : start + SEND_CHUNK_BYTES]
            with trio.move_on_after(SEND_TIMEOUT_SECONDS) as timeout:
                try:
                    await self._stream.send_all(chunk)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    await self._disconnect_fairly()
                    return False
            if timeout.cancelled_caught:
                self.evict()
                return False
            self._sending_bytes -= len(chunk)
        return True

    def evict(self) -> None:
        _log.warning("admin_client_cut_off", buffered_bytes=self.buffered_bytes)
        self.disconnect()

    def disconnect(self) -> None:
        self._discard()
        self._nursery.cancel_scope.cancel()

    def _discard(self, *, unread: bool = False) -> None:
        """Drop this client's buffers, and keep no further answers for it.

        `unread` says that the client has not read its last answer. `_sending_bytes` proves that
        only once the writer has ended: until it runs again, it still counts bytes that are sent.
        """
        if self._newest_claim and (unread or self._lines_out):
            self._clients.unread(self._newest_claim)
            self._newest_claim = None
        self._is_disconnected = True
        self._lines = LineBuffer()
        self._lines_out = bytearray()


def is_one_command(request: AdminRequest) -> bool:
    """Return True if a leader needs no task for `request`: it is one command, and never waits."""
    return request.action in COMMANDS and not (request.action in CLAIMS and request.wait_ms)


def _user_of(stream: trio.abc.Stream) -> str:
    """Return the client's uid as text. Looking up the name could hang on a directory service."""
    if not isinstance(stream, trio.SocketStream) or stream.socket.family != socket.AF_UNIX:
        return ""
    uid = peer_uid(stream.socket)
    return "root" if uid == 0 else f"uid {uid}"


def _hung_up(stream: trio.abc.Stream) -> bool:
    """Return whether the client has closed its end completely, rather than only for sending."""
    if not isinstance(stream, trio.SocketStream):
        return False
    poll = select.poll()
    poll.register(stream.socket.fileno(), 0)
    return any(events & select.POLLHUP for _, events in poll.poll(0))


async def _reject(stream: trio.abc.Stream, predicate: str) -> None:
    error = Overloaded(f"the daemon {predicate}")
    async with stream:
        with trio.move_on_after(SEND_TIMEOUT_SECONDS):
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await stream.send_all(encode_error(None, error))

"""Reads the commands' pipes, and writes their lines into the log, without holding up the guard.

The work is done in *turns* of a few milliseconds. After each, the reader rests for several times as
long. The guard has the highest priority, so it would otherwise take a whole processor from the
daemon while a command prints as fast as it can.
"""

import math
import os
import select
import time
from collections import deque
from collections.abc import Mapping, Sequence

from attrs import define

from nefia.config.schema.top_level import MAX_SERVICES
from nefia.guard import TERM
from nefia.guard.commands import describe_exit
from nefia.guard.ipc import TailKind
from nefia.guard.logger import GuardLog
from nefia.guard.output.lines import LineSplitter, Masking
from nefia.guard.output.log_queue import LogQueue
from nefia.guard.output.tail import Tail
from nefia.guard.processes import CLOSED, Child
from nefia.linux.syscalls import BootTimer, boottime

MAX_PIPES_AT_ONCE = 2
WRITE_SECONDS = 0.002
"""How long one turn masks and writes lines."""
REST_FACTOR = 4
"""A rest is this many times as long as the turn before it."""
MIN_REST_SECONDS = 0.001
MAX_REST_SECONDS = 0.05
"""A turn that took longer has waited for the processor, and has not used it."""
RETRY_SECONDS = 0.02
"""The pause while the log has no room."""
REPORT_SECONDS = 5.0
"""The least time between two counts of dropped lines."""
EXIT_SECONDS = 1.0
"""How long a guard that exits waits for the log to take the last lines."""
MAX_TAILS = 2 * MAX_SERVICES
"""Beyond this many, the tail that was begun first is forgotten. Services can be renamed."""
CUT_SHORT = "its stop ran out of time, so whatever still ran was killed"


@define
class _Pipe:
    child: Child
    splitter: LineSplitter


@define
class _Run:
    """A start of a service that has not ended."""

    term: int
    exit: str = ""
    """How its main process has ended, if it has."""


class OutputReader:
    """The output of all commands. Call `work` whenever `fd` is readable."""

    def __init__(self, log: GuardLog) -> None:
        self._log = log
        self._queue = LogQueue()
        self._encoded: deque[bytes] = deque()
        """The rest of the line that has left the queue last, as it is written."""
        self._report_at = -math.inf
        self._tails: dict[str, Tail] = {}
        self._runs: dict[str, _Run] = {}
        self._pipes: dict[int, _Pipe] = {}
        self._readable = select.epoll()
        """Watches the pipes."""
        self._timer = BootTimer()
        self._wake_ups = select.epoll()
        """Watches the timer, and `_readable` except during a rest."""
        self._wake_ups.register(self._timer.fd, select.EPOLLIN)
        self._wake_ups.register(self._readable, select.EPOLLIN)
        self.fd = self._wake_ups.fileno()

    # The lives of services and their commands.

    def service_starts(self, service: str, environment: Mapping[str, str]) -> None:
        self._runs[service] = run = _Run(_term_in(environment))
        self._mark(service, "start", run.term, "")

    def command_starts(self, child: Child) -> None:
        """Read the command's pipe until its end, or SIGPIPE would kill its background processes."""
        self._pipes[child.output] = _Pipe(child, LineSplitter())
        self._readable.register(child.output, select.EPOLLIN)

    def command_has_ended(self, child: Child, code: int) -> None:
        """Read its last words, which `child.tail` then has."""
        self._read_rest(child)
        if child.spawn.is_main and (run := self._runs.get(child.spawn.service)):
            run.exit = describe_exit(code, b"")

    def service_has_ended(self, service: str, was_stop_cut_short: bool) -> None:
        """Mark the end, after what the last of its processes have printed."""
        if run := self._runs.pop(service, None):
            children = [pipe.child for pipe in self._pipes.values()]
            for child in children:
                if child.spawn.service == service:
                    self._read_rest(child)
            how = f"{run.exit}; {CUT_SHORT}" if was_stop_cut_short and run.exit else run.exit
            self._mark(service, "end", run.term, how)

    def tail_of(self, service: str) -> Tail | None:
        return self._tails.get(service)

    # Turns.

    def work(self) -> None:
        """Take one turn."""
        began = boottime()
        self._timer.clear()
        ready = self._readable.poll(0, MAX_PIPES_AT_ONCE)
        for fd, _ in ready:
            self._read(self._pipes[fd])
        has_written = self._write()
        now = boottime()
        if ready or has_written:
            rest = max(REST_FACTOR * (now - began), MIN_REST_SECONDS)
            self._wake_ups.modify(self._readable, 0)
            self._timer.set(now + min(rest, MAX_REST_SECONDS))
        else:
            self._wake_ups.modify(self._readable, select.EPOLLIN)
            self._timer.set(self._next_write(now))

    def finish(self) -> None:
        """Log what is left, as far as the log takes it in time. Blocks, so call it only at exit."""
        deadline = boottime() + EXIT_SECONDS
        while (self._encoded or self._queue) and boottime() < deadline:
            if not self._write():
                time.sleep(MIN_REST_SECONDS)
        self._queue.give_up()
        for service, lines in self._queue.dropped.items():
            self._log.warning("output_dropped", service=service, lines=lines)
        # systemd kills the log's writer as soon as the guard has exited.
        while self._log.unread_bytes() and boottime() < deadline:
            time.sleep(MIN_REST_SECONDS)

    def _next_write(self, now: float) -> float:
        if self._encoded or self._queue:
            return now + RETRY_SECONDS
        return max(self._report_at, now + RETRY_SECONDS) if self._queue.dropped else math.inf

    # Reading.

    def _read_rest(self, child: Child) -> None:
        """One read takes all that a pipe holds, and the second finds its end."""
        for _ in range(2):
            if child.output != CLOSED:
                self._read(self._pipes[child.output])
        self._write()  # The last lines should precede the event about the failure.
        self._timer.set(boottime())

    def _read(self, pipe: _Pipe) -> None:
        child = pipe.child
        data = child.read_output()
        if data is None:
            return
        if data:
            self._add(child, pipe.splitter.feed(data), child.mask.line)
            return
        # The command may have been killed in the middle of a secret.
        self._add(child, pipe.splitter.close(), child.mask.output)
        del self._pipes[child.output]
        self._readable.unregister(child.output)
        os.close(child.output)
        child.output = CLOSED

    def _add(self, child: Child, lines: Sequence[bytes], mask: Masking) -> None:
        if lines:
            service = child.spawn.service
            term = _term_in(child.spawn.environment)
            self._tail(service).add("line", term, time.time(), lines, mask)
            self._queue.add(boottime(), service, lines, mask)

    def _mark(self, service: str, kind: TailKind, term: int, text: str) -> None:
        self._tail(service).add(kind, term, time.time(), [text.encode()], mask=str)

    def _tail(self, service: str) -> Tail:
        if service not in self._tails:
            if len(self._tails) >= MAX_TAILS:
                del self._tails[next(iter(self._tails))]
            # With the time as its first number, no number of an earlier guard is one of this tail.
            self._tails[service] = Tail(first=time.time_ns())
        return self._tails[service]

    # Writing.

    def _write(self) -> bool:
        """Write lines for as long as a turn may, and the log has room. Return True if any were."""
        has_written = False
        until = boottime() + WRITE_SECONDS
        while (now := boottime()) < until and self._has_to_write(now) and self._log.takes_output():
            if not self._encoded:
                self._encoded += self._encode_next(now)
            if not self._log.write(self._encoded[0]):
                break
            self._encoded.popleft()
            has_written = True
        return has_written

    def _has_to_write(self, now: float) -> bool:
        return bool(self._encoded or self._queue) or self._is_report_due(now)

    def _is_report_due(self, now: float) -> bool:
        return bool(self._queue.dropped) and now >= self._report_at

    def _encode_next(self, now: float) -> list[bytes]:
        if self._is_report_due(now):
            self._report_at = now + REPORT_SECONDS
            dropped = list(self._queue.dropped.items())
            self._queue.dropped.clear()
            return [self._log.encode_dropped(service, lines) for service, lines in dropped]
        service, line, mask = self._queue.take(now)
        return self._log.encode_output(service, mask(line.decode(errors="replace")))


def _term_in(environment: Mapping[str, str]) -> int:
    """Return the term of a command, or 0 if it removes what an earlier guard has left."""
    return int(environment.get(TERM, 0))

"""Runs ssh with this process's input and output, and takes the host's report out of its stderr.

The *report* is what the script on the host (`remote_line`) prints between two copies of a random
marker: usually the directory in which the command has ended. The user sees all the rest.
"""

import errno
import os
import select
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.linux import pidfd_open

EXIT_SSH_FAILED = 255
"""ssh's own exit code for a failure. nefia uses it too, since all others are the command's."""
STDERR = 2
READ_BYTES = 64 * 1024
MAX_LAST_READS = 16
"""The limit on reads after ssh has exited. It is enough to empty the largest pipe, and ends the
copying even if a child of ssh goes on writing.
"""
MAX_REPORT_BYTES = 64 * 1024
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def new_marker() -> str:
    """The first character is rare in output, so `ReportFilter` seldom has to hold text back."""
    return "\x1e" + os.urandom(16).hex()


class ReportFilter:
    """Separates the text between two markers from a stream that arrives in any pieces."""

    def __init__(self, marker: bytes) -> None:
        self.report: bytes | None = None
        self._marker = marker
        self._held = b""

    def feed(self, data: bytes) -> bytes:
        """Return the part of the stream that is now certain to be no part of the report."""
        data = self._held + data
        before, marker, rest = data.partition(self._marker)
        if not marker:
            # Hold back the longest end of the data that could be the beginning of a marker.
            sizes = range(len(self._marker) - 1, -1, -1)
            size = next(size for size in sizes if data.endswith(self._marker[:size]))
            self._held = data[len(data) - size :]
            return data[: len(data) - size]
        report, closing, after = rest.partition(self._marker)
        if closing:
            self.report = report
            self._held = b""
            return before + after
        if len(rest) > MAX_REPORT_BYTES:
            self._held = b""
            return data
        self._held = marker + rest
        return before

    def rest(self) -> bytes:
        """Return what was held back at the end of the stream."""
        return self._held


def run_ssh(argv: Sequence[str], marker: str) -> tuple[int, bytes | None]:
    """Return the exit code, which is negative for a signal, and the report if one has come."""
    stream = ReportFilter(marker.encode())
    with ExitStack() as stack:
        process = stack.enter_context(_start(argv))
        for number in FORWARDED_SIGNALS:
            if signal.getsignal(number) != signal.SIG_IGN:
                former = signal.signal(number, lambda got, _: process.send_signal(got))
                stack.callback(signal.signal, number, former)
        exited = pidfd_open(process.pid)
        stack.callback(os.close, exited)
        assert process.stderr is not None
        _relay(process.stderr.fileno(), exited, stream)
        return process.wait(), stream.report


def _start(argv: Sequence[str]) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(argv, stderr=subprocess.PIPE)
    except OSError as error:
        if error.errno == errno.E2BIG:
            hint = "pass a long script on stdin: nefia session exec ID -- sh < FILE"
            raise TooLarge("the command is too long for ssh", hint=hint) from None
        hint = "install the OpenSSH client"
        raise InvalidArgument(f"ssh cannot be run: {error.strerror}", hint=hint) from None


def _relay(errors: int, exited: int, stream: ReportFilter) -> None:
    """Copy stderr until ssh exits. A connection that outlives it (ControlPersist) may keep the pipe
    open."""
    while exited not in select.select([errors, exited], [], [])[0]:
        if not _copy(errors, stream):
            break
    for _ in range(MAX_LAST_READS):
        if not select.select([errors], [], [], 0)[0] or not _copy(errors, stream):
            break
    _write(stream.rest())


def _copy(errors: int, stream: ReportFilter) -> bool:
    data = os.read(errors, READ_BYTES)
    _write(stream.feed(data))
    return bool(data)


def _write(data: bytes) -> None:
    """The output is the command's own, so it passes unchanged. A closed stderr discards it."""
    with suppress(OSError):
        while data:
            # After `2>&1`, ssh makes this descriptor non-blocking together with its stdout.
            select.select([], [STDERR], [])
            with suppress(BlockingIOError):
                data = data[os.write(STDERR, data) :]

"""The guard's log, which never blocks.

A terminal, the journal or a file on a hung disk can block a writer. So the guard writes into a
non-blocking pipe, and a separate process copies from there. Lines that do not fit into the pipe are
counted and dropped.
"""

import fcntl
import json
import os
import signal
import stat
import termios
import time
from array import array
from collections.abc import Mapping
from contextlib import suppress

from nefia.base.log_format import LogFormat, choose_log_format, journal_head, without_head
from nefia.base.log_messages import message_field
from nefia.base.text import without_controls

MAX_LINE_BYTES = 4096
"""PIPE_BUF: a write of up to this size is atomic."""
MAX_UNREAD_OUTPUT_BYTES = 16 * 1024
"""The services' output waits while the pipe holds this much. The rest of its 64 KiB is kept for the
guard's own events."""
_READ_BYTES = 64 * 1024
_STDIN, _STDOUT, _STDERR = 0, 1, 2
_COPY = ("dd", f"bs={_READ_BYTES}")
"""cat may use splice(2), which would hold the pipe's lock while stderr blocks."""
_COPY_TO_FILE = ("sh", "-c", 'while IFS= read -r line; do printf "%s\\n" "$line"; done')
"""dd would end at a full disk, and that of uutils truncates the file when it exits."""


class _Encoder:
    """Encodes events in the same format as the daemon's log."""

    def __init__(self, form: LogFormat) -> None:
        self._form = form

    def info(self, event: str, **details: object) -> bytes:
        return self._encode("info", event, details)

    def warning(self, event: str, **details: object) -> bytes:
        return self._encode("warning", event, details)

    def _encode(self, level: str, event: str, details: Mapping[str, object]) -> bytes:
        fields: dict[str, object] = {
            "timestamp": _utc_now(),
            "level": level,
            "event": event,
            "process": "guard",
            **{name: _shown(value) for name, value in details.items()},
            **message_field(event),
        }
        return self._line(fields).encode(errors="replace") + b"\n"

    def _line(self, fields: Mapping[str, object]) -> str:
        if self._form is LogFormat.JSON:
            return json.dumps(fields, default=str)
        if self._form is LogFormat.JOURNAL:
            return journal_head(fields) + _logfmt(without_head(fields))
        return _logfmt(fields)


class GuardLog:
    """Writes the guard's own events at once, and the services' output as the pipe has room."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._encoder = _Encoder(choose_log_format(environ))
        self._dropped = 0
        self.fd = _start_writer()

    def info(self, event: str, **details: object) -> None:
        self._write_or_count(self._encoder.info(event, **self._lost(), **details))

    def warning(self, event: str, **details: object) -> None:
        self._write_or_count(self._encoder.warning(event, **self._lost(), **details))

    def _lost(self) -> dict[str, int]:
        return {"lines_lost_before": self._dropped} if self._dropped else {}

    def _write_or_count(self, line: bytes) -> None:
        if len(line) > MAX_LINE_BYTES:
            line = line[: MAX_LINE_BYTES - 1] + b"\n"
        self._dropped = 0 if self.write(line) else self._dropped + 1

    def write(self, line: bytes) -> bool:
        """Write an encoded line, and return False if the pipe has no room for it."""
        try:
            os.write(self.fd, line)
        except OSError:
            return False
        return True

    def unread_bytes(self) -> int:
        """Return how much the copying process has yet to take from the pipe."""
        count = array("i", [0])
        fcntl.ioctl(self.fd, termios.FIONREAD, count)
        return count[0]

    # The output of services, which `output.reader` writes.

    def takes_output(self) -> bool:
        return self.unread_bytes() < MAX_UNREAD_OUTPUT_BYTES

    def encode_output(self, service: str, line: str, *, continues: bool = False) -> list[bytes]:
        """Return the events for a line. A long one takes several, which say that it `continues`."""
        more = {"continues": True} if continues else {}
        encoded = self._encoder.info("output", service=service, line=line, **more)
        if len(encoded) <= MAX_LINE_BYTES:
            return [encoded]
        half = len(line) // 2
        first = self.encode_output(service, line[:half], continues=True)
        return first + self.encode_output(service, line[half:], continues=continues)

    def encode_dropped(self, service: str, lines: int) -> bytes:
        return self._encoder.warning("output_dropped", service=service, lines=lines)


def _shown(value: object) -> object:
    return without_controls(value) if isinstance(value, str) else value


def _utc_now() -> str:
    now = time.time()
    text = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now))
    return f"{text}.{int(now % 1 * 1_000_000):06d}Z"


def _logfmt(fields: Mapping[str, object]) -> str:
    return " ".join(f"{key}={_quoted(str(value))}" for key, value in fields.items())


def _quoted(text: str) -> str:
    is_plain = text and text.isprintable() and not set(text) & set(' ="')
    return text if is_plain else json.dumps(text)


def _start_writer() -> int:
    """Start the copying process, and return the pipe's write end.

    The process ends when the last copy of that end is closed.
    """
    read_end, write_end = os.pipe()
    child = os.fork()
    if child == 0:
        # An inherited connection would stay open, and its peer would not see the guard's death.
        os.closerange(_STDERR + 1, read_end)
        os.closerange(read_end + 1, os.sysconf("SC_OPEN_MAX"))
        # The double fork detaches the writer, so that all of the guard's children are services.
        if os.fork() == 0:
            _copy_to_stderr(read_end)
        os._exit(0)
    os.waitpid(child, 0)
    os.close(read_end)
    os.set_blocking(write_end, False)
    return write_end


def _copy_to_stderr(read_end: int) -> None:
    """Become a program that takes a hundredth of the memory of this copy of the guard."""
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    try:
        os.dup2(read_end, _STDIN)
        os.dup2(_STDERR, _STDOUT)
        os.dup2(os.open(os.devnull, os.O_WRONLY), _STDERR)  # dd ends with statistics there.
        command = _COPY_TO_FILE if stat.S_ISREG(os.fstat(_STDOUT).st_mode) else _COPY
        with suppress(OSError):  # This system lacks the program.
            os.execvp(command[0], command)
        while data := os.read(_STDIN, _READ_BYTES):
            with suppress(OSError):  # The lines are lost, and later ones may fit again.
                while data:
                    data = data[os.write(_STDOUT, data) :]
    finally:
        os._exit(0)

"""The messages on the daemon's `exec.sock`, and how the guard gives a console its streams.

A *console* is the command of `nefia service exec`. The guard runs it like any command, but with the
caller's input and output. Those never pass through the guard's loop, or through its log:

    nefia service exec ── `Exec`, with three descriptors ──► daemon ── `Start` ──► guard
                                                               ▲                     │ forks
                                                               └── `Attach` ──── its child
                       ◄── `Outcome`, once nothing is left ────┘   (gets the descriptors)

Each message is one line of JSON. The socket is for root alone, and no part of the admin API.
"""

import fcntl
import os
import socket
import termios
from typing import Any

import msgspec

SOCKET_NAME = "exec.sock"
MAX_CONSOLES = 16
"""The most that run at once, beside the services."""
MAX_LINE_BYTES = 64 * 1024
STREAMS = 3


class Exec(msgspec.Struct, frozen=True, tag="exec"):
    """Run a command as a service. If the caller stops sending, the command is ended."""

    service: str
    argv: tuple[str, ...]
    terminal: str | None
    """The caller's TERM, or None if no stream is a terminal."""


class Attach(msgspec.Struct, frozen=True, tag="attach"):
    """Ask for the streams of a console. The answer is one byte, with the descriptors."""

    key: str


class Outcome(msgspec.Struct, frozen=True):
    code: int = 0
    """The command's exit code, or for a signal 128 and its number, as a shell has it."""
    error: dict[str, Any] | None = None
    """Why it has not begun, or why nefia has ended it."""


class Streams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Where the guard's child gets the streams of a console."""

    socket: str
    key: str
    """It is valid once, so a start that comes too late cannot take another console's streams."""


def line_of(message: Exec | Attach | Outcome) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def attach(streams: Streams, uid: int) -> None:
    """Replace the standard streams of a forked child that leads a session. Raises OSError.

    A terminal among them was made for this command, and now becomes its own.
    """
    with socket.socket(socket.AF_UNIX) as daemon:
        daemon.connect(streams.socket)
        daemon.sendall(line_of(Attach(streams.key)))
        _, descriptors, _, _ = socket.recv_fds(daemon, 1, STREAMS)
    if len(descriptors) != STREAMS:
        raise OSError("its caller has gone")
    if terminals := [each for each in descriptors if os.isatty(each)]:
        os.fchown(terminals[0], uid, -1)
        fcntl.ioctl(terminals[0], termios.TIOCSCTTY, 0)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)

"""Customs of the machine that more than one process of nefia keeps. No event loop, few imports."""

from __future__ import annotations

import os
import signal
import socket
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

OTHERS_ANY = 0o077
GROUP_WRITES_OTHERS_ANY = 0o027


def why_not_secret(path: Path, found: os.stat_result) -> str | None:
    """Who else can read the key or token at `path`, and what helps; None if nobody can.

    The answer goes on after the name of the file. As PostgreSQL has it, a group may read a file of
    root's.
    """
    mode = stat.S_IMODE(found.st_mode)
    if found.st_uid not in (0, os.geteuid()):
        return f"belongs to the user {found.st_uid}, who can read and change it"
    if mode & (GROUP_WRITES_OTHERS_ANY if found.st_uid == 0 else OTHERS_ANY):
        return f"may be read by others (mode {mode:04o}); chmod 0600 {path}"
    return None


def signal_name(number: int) -> str:
    """Such as "SIGKILL"; most real-time signals have only their number."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def notify_manager(address: str, *assignments: str) -> None:
    """sd_notify(3): send `READY=1` or the like to `$NOTIFY_SOCKET`; "" is nobody.

    `address` is a path, or the name of an abstract socket after an `@`. Never waits: what the
    manager cannot take is lost, and who cannot be told will find out by itself.
    """
    if not address.startswith(("/", "@")):
        return
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        message = "\n".join(assignments).encode()
        sock.sendto(message, socket.MSG_DONTWAIT, address.replace("@", "\0", 1))


def send_datagrams(data: bytes, addresses: Iterable[tuple[str, int]]) -> str:
    """By UDP, to IP addresses and ports. Never waits: what does not go is lost.

    Returns why the last of those could not be sent, empty if all were.
    """
    trouble = ""
    for host, port in addresses:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                sender.sendto(data, (host, port))
        except OSError as error:
            trouble = f"{host}: {error}"
    return trouble


def own_program(module: str) -> list[str]:
    """The command that runs a module of nefia's in a process of its own.

    Without -P, whoever may write into the working directory would decide what it imports. Only
    where nefia itself comes from there, as in a checkout, it has to be so.
    """
    with suppress(OSError):
        if Path(__file__).parents[2].samefile("."):
            return [sys.executable, "-m", module]
    return [sys.executable, "-P", "-m", module]


def pid_behind(connection: socket.socket) -> int:
    """Of the process that has made the other end; 0 if it has none in this PID namespace."""
    # The first int of `struct ucred`: unix(7).
    return connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)

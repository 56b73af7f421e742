"""Operating system conventions that several of nefia's processes share.

The guard imports this module, so it must stay free of the event loop and of heavy imports.
"""

import os
import shlex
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
    """Return why other users can read the secret at `path`, or None if they cannot.

    The text is meant to follow the file's name. As in PostgreSQL, a group may read a file that root
    owns.
    """
    mode = stat.S_IMODE(found.st_mode)
    if found.st_uid not in (0, os.geteuid()):
        return f"belongs to the user {found.st_uid}, who can read and change it"
    forbidden_bits = GROUP_WRITES_OTHERS_ANY if found.st_uid == 0 else OTHERS_ANY
    if mode & forbidden_bits:
        return f"may be read by others (mode {mode:04o}); chmod 0600 {shlex.quote(str(path))}"
    return None


def signal_name(number: int) -> str:
    """Return a name such as "SIGKILL". Most real-time signals have only a number."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def notify_manager(address: str, *assignments: str) -> None:
    """Send assignments such as `READY=1` to the service manager, as sd_notify(3) does.

    `address` is `$NOTIFY_SOCKET`: a path, `@` and an abstract socket's name, or "" without a
    manager. The call never blocks. A message that the manager cannot take is dropped, since the
    manager's own timeouts cover that case.
    """
    if not address.startswith(("/", "@")):
        return
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        message = "\n".join(assignments).encode()
        sock.sendto(message, socket.MSG_DONTWAIT, address.replace("@", "\0", 1))


def send_datagrams(data: bytes, addresses: Iterable[tuple[str, int]]) -> str:
    """Send `data` by UDP to each IP address and port, without blocking.

    Return the last error, or "" if every datagram was sent.
    """
    last_error = ""
    for host, port in addresses:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                sender.sendto(data, (host, port))
        except OSError as error:
            last_error = f"{host}: {error}"
    return last_error


def module_command(module: str) -> list[str]:
    """Return the command line that runs one of nefia's modules in a new process.

    Without -P, anyone who can write to the working directory could choose what the process imports.
    -P is left out only when nefia itself comes from that directory, as in a checkout.
    """
    with suppress(OSError):
        if Path(__file__).parents[2] == Path.cwd():  # Unlike stat(2), this asks no disk.
            return [sys.executable, "-m", module]
    return [sys.executable, "-P", "-m", module]


def socket_peer_pid(connection: socket.socket) -> int:
    """Return the pid of a Unix socket's peer, or 0 if it is outside this PID namespace."""
    # The pid is the first int of `struct ucred`: unix(7).
    return connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)

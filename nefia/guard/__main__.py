"""Start the guard: lock the state directory, remove what the last guard left, and run the loop.

    python -m nefia.guard --state-dir DIR [--connection FD] [--services FD]

A daemon that starts its own guard passes one end of a socket pair as `--connection`. Without that
option the guard listens at `<state-dir>/guard.sock`, as it does under systemd. `--services` is a
file with the services of nefia.yaml as JSON; their leftovers are removed before a daemon connects.
"""

import fcntl
import getopt
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from nefia.base.errors import EXIT_FAILED, EXIT_USAGE
from nefia.base.footprint import freeze_objects
from nefia.base.linux import become_subreaper
from nefia.base.procfs import exiting
from nefia.base.protection import avoid_oom_killer, lock_memory
from nefia.base.system import notify_manager
from nefia.config import ServiceConfig
from nefia.guard.identity import note_clean_exit
from nefia.guard.ipc import (
    LOCK_NAME,
    PREDECESSOR_TIMEOUT_SECONDS,
    SOCKET_NAME,
    FencingSupport,
    Section,
)
from nefia.guard.kinds import systemd
from nefia.guard.kinds.factory import from_section
from nefia.guard.logger import GuardLog
from nefia.guard.loop import GuardLoop
from nefia.guard.output.reader import OutputReader
from nefia.guard.processes import (
    Children,
    guard_mark,
    kill_leftovers,
    recorded_cgroup,
)
from nefia.guard.watchdog import Watchdog
from nefia.linux import cgroups
from nefia.linux.syscalls import raise_priority, verify_timers

POLL_SECONDS = 0.01
EXIT_SECONDS = 2.0
"""How long to wait for exiting processes, which may be an earlier guard's but no longer show it."""
MAX_DAEMONS_WAITING = 8
"""The backlog of the listening socket."""
MAX_SERVICES_BYTES = 1024 * 1024
_NOT_FOR_CHILDREN = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC")


class PredecessorRemains(Exception):
    """An earlier guard, or one of its processes, does not end."""


def main(arguments: Sequence[str]) -> int:
    """Run the guard, and return its exit code."""
    try:
        options, rest = getopt.getopt(
            list(arguments), "", ["state-dir=", "connection=", "services="]
        )
        given = dict(options)
        state_dir = Path(given["--state-dir"])
        connection = _connection(given.get("--connection"))
        services = _services(given.get("--services"))
        assert not rest
    except getopt.GetoptError, KeyError, ValueError, AssertionError:
        sys.stderr.write(__doc__)
        return EXIT_USAGE
    notify = os.environ.get("NOTIFY_SOCKET", "")
    log = GuardLog(os.environ)
    try:
        lock = _prepare(state_dir, log, connection)
        verify_timers()
        mark = guard_mark(state_dir)
        groups, no_cgroup = _cgroups(mark, lock, log)
    except (PredecessorRemains, OSError) as error:
        log.warning("guard_ends", reason=str(error))
        return EXIT_FAILED
    _make_responsive(log)
    listener = None if connection else _listen(state_dir / SOCKET_NAME)
    support = FencingSupport(no_cgroup, systemd.own_unit())
    children = Children(mark, groups)
    watchdog = Watchdog(mark, groups.directory if groups else None, lock, log)
    output = OutputReader(log)
    guard = GuardLoop(
        children, watchdog, support, log, output, listener=listener, connection=connection
    )
    guard.clean(services)
    log.info("guard_ready", pid=os.getpid())
    if listener is not None:
        notify_manager(notify, "READY=1")
    guard.run()
    note_clean_exit(state_dir)
    watchdog.dismiss()
    os.close(lock)
    output.finish()
    return 0


def _connection(fd: str | None) -> socket.socket | None:
    if fd is None:
        return None
    # If a service inherited the socket, the daemon would not notice the guard's death.
    os.set_inheritable(int(fd), False)
    return socket.socket(fileno=int(fd))


def _services(fd: str | None) -> list[ServiceConfig]:
    if fd is None:
        return []
    with open(int(fd), "rb") as file:
        sections = msgspec.json.decode(file.read(MAX_SERVICES_BYTES), type=list[Section])
    return [from_section(section) for section in sections]


def _prepare(state_dir: Path, log: GuardLog, connection: socket.socket | None) -> int:
    """Wait until nothing is left of an earlier guard, and return the lock that is held for life.

    Raises PredecessorRemains and OSError.
    """
    for name in _NOT_FOR_CHILDREN:
        os.environ.pop(name, None)
    for number in (signal.SIGHUP, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    lock = os.open(state_dir / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def has_lock() -> bool:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False

    _wait_until(
        has_lock, "another guard of this directory, or its watchdog, still runs", log, connection
    )
    mark = guard_mark(state_dir)
    group = recorded_cgroup(state_dir)
    # A cgroup still counts a process that is exiting, so only a guard without one waits for exits.
    awaits_exits_until = time.monotonic() + (0 if group else EXIT_SECONDS)

    def leftovers_are_gone() -> bool:
        left = kill_leftovers(mark, group)
        return not left and (time.monotonic() >= awaits_exits_until or not exiting())

    # On a busy machine some process is always exiting, so a short wait deserves no warning.
    problem = "processes left over from an earlier guard are still running"
    _wait_until(leftovers_are_gone, problem, log, connection, quiet_seconds=EXIT_SECONDS)
    if group is not None:
        cgroups.remove(group)
    become_subreaper()
    return lock


def _cgroups(mark: str, lock: int, log: GuardLog) -> tuple[cgroups.ServiceGroups | None, str]:
    """Return the services' cgroups, or the reason why there are none. Raises OSError."""
    os.ftruncate(lock, 0)
    try:
        groups = cgroups.ServiceGroups(mark)
    except OSError as error:
        log.info("no_cgroup", reason=str(error))
        return None, str(error)
    with suppress(OSError):  # With a full disk, the next guard searches /proc.
        os.write(lock, os.fsencode(groups.directory))  # See `recorded_cgroup`.
    return groups, ""


def _wait_until(
    condition: Callable[[], bool],
    problem: str,
    log: GuardLog,
    connection: socket.socket | None,
    *,
    quiet_seconds: float = 0,
) -> None:
    """Poll `condition`. Raises PredecessorRemains on a timeout, or if the daemon has gone."""
    began = time.monotonic()
    has_warned = False
    while not condition():
        waited = time.monotonic() - began
        if waited >= quiet_seconds and not has_warned:
            log.warning("guard_waits", reason=problem)
            has_warned = True
        if waited >= PREDECESSOR_TIMEOUT_SECONDS:
            raise PredecessorRemains(problem)
        if has_warned and connection and _has_ended(connection):
            raise PredecessorRemains(f"{problem}, and the daemon has gone meanwhile")
        time.sleep(POLL_SECONDS)


def _has_ended(connection: socket.socket) -> bool:
    with suppress(BlockingIOError):
        return not connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    return False


def _listen(path: Path) -> socket.socket:
    """Listen at `path`. This guard holds the lock, so an existing socket is a dead guard's."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    before = os.umask(0o177)
    try:
        listener.bind(str(path))
    finally:
        os.umask(before)
    listener.listen(MAX_DAEMONS_WAITING)
    listener.setblocking(False)
    return listener


def _make_responsive(log: GuardLog) -> None:
    """Lock the memory and raise the priority. Without privileges the guard runs, but may be
    late."""
    freeze_objects()
    avoid_oom_killer()
    for what, act in (("memory_not_locked", lock_memory), ("not_urgent", raise_priority)):
        try:
            act()
        except OSError as error:
            log.warning(what, reason=str(error))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

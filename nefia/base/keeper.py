"""The keeper: a process between `CommandRunner` and its command, which no descendant can leave.

`timeout`, `su -c` and `setsid` each begin another process group, so a signal to the command's group
misses them. A container has no cgroups, and `env -i` removes a mark in the environment. But an
orphan becomes the child of its nearest ancestor that is a subreaper (prctl(2)). The keeper is one,
so the processes below it are exactly those that the command has started.

It reports the command's PID, and later its exit code. It exits when it has no descendant left, and
kills them all if its parent dies. To let them live, the parent kills the keeper.

It is a fork without an exec, since a new interpreter would cost more than most health checks do.
Its parent may have had threads, so nothing here may log, import or take a lock.
"""

import gc
import os
import signal
import struct
from collections.abc import Collection
from contextlib import suppress

from nefia.base import procfs
from nefia.base.linux import (
    become_subreaper,
    set_process_title,
    set_thread_name,
    signal_at_parents_death,
)

TITLE = "nefia keeper"
REPORT = struct.Struct("i")
KILL_AGAIN_SECONDS = 0.05
"""A scan misses a process that has just begun another group, so the kill is repeated."""


def fork_command(reports: int, parent: int) -> None:
    """Turn this forked child of `parent` into a keeper. Only a new child returns. Raises OSError.

    The new child leads a session of its own, and is to execute the command.
    """
    blocked = become_keeper()
    # The names of Trio's threads have spaces. Python then misreads the number of threads in
    # /proc/self/stat, and warns of the fork. That takes a lock, and with `-W error` it raises.
    set_thread_name(b"nefia")
    if command := os.fork():
        try:
            report(reports, command)
            settle(own={reports})
            await_descendants(command, reports, parent)
        finally:
            os._exit(0)
    os.setsid()
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def become_keeper() -> set[int]:
    """Begin to adopt orphans, and return the signals that were blocked before. Raises OSError."""
    # Signals for a whole unit or service must not end the keeper before the command.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it were ignored, exit codes would be lost.
    become_subreaper()
    signal_at_parents_death(signal.SIGCHLD)
    gc.disable()  # A finalizer could close a descriptor whose number has been reused.
    return blocked


def settle(own: set[int]) -> None:
    """Close all descriptors but `own`, and take the keeper's name."""
    for fd in {*map(int, os.listdir("/proc/self/fd"))} - own:
        with suppress(OSError):  # One of them was the directory's.
            os.close(fd)
    with suppress(OSError):
        set_process_title(TITLE)


def await_descendants(command: int, reports: int, parent: int) -> None:
    """Report the command's exit code, and return once no descendant is left."""
    while _reap(command, reports):
        if os.getppid() == parent:
            signal.sigwait({signal.SIGCHLD})
        else:
            signal_groups(groups_below(os.getpid()), signal.SIGKILL)
            signal.sigtimedwait({signal.SIGCHLD}, KILL_AGAIN_SECONDS)


def _reap(command: int, reports: int) -> bool:
    """Reap the children that have ended, and return whether any is left."""
    try:
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return True
            if pid == command:
                report(reports, os.waitstatus_to_exitcode(status))
    except ChildProcessError:
        return False


def report(reports: int, number: int) -> None:
    with suppress(BrokenPipeError):  # The parent has died.
        os.write(reports, REPORT.pack(number))


def groups_below(keeper: int) -> set[int]:
    """Return the process groups of a keeper's descendants. No other process can be in them.

    The keeper's own group, which the command has for a moment, is left out.
    """
    # To kill(2), 0 means the caller's own group, and 1 every process of the machine.
    return {each.group for each in procfs.descendants(keeper) if each.group > 1} - {keeper}


def signal_groups(groups: Collection[int], number: signal.Signals) -> None:
    """A signal to a group also reaches a process that is just being forked."""
    for group in groups:
        # The group may be empty by now, or its processes may belong to another user.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)

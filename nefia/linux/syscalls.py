"""What fencing needs of Linux: timers on CLOCK_BOOTTIME, and signals at a death."""

import ctypes
import fcntl
import math
import os
import select
import signal
import struct
import time
from contextlib import suppress
from pathlib import Path

from nefia.base.linux import checked, signal_at_parents_death
from nefia.base.protection import GUARD_NICENESS, set_niceness

# linux/time.h, linux/sched.h, asm-generic/siginfo.h
_TIMER_ABSTIME = 1
_SIGEV_SIGNAL = 0
_SCHED_RESET_ON_FORK = 0x40000000

NANOSECONDS = 1_000_000_000
TEST_DELAY_SECONDS = 0.001
TEST_TIMEOUT_SECONDS = 2.0
"""A timer that is this late will never fire."""

_SIGEVENT_HEAD, _SIGEVENT_BYTES = struct.Struct("Pii"), 64

_libc = ctypes.CDLL(None, use_errno=True)

# On 32-bit machines the plain names take times as `long`. glibc from 2.34 and musl from 1.2 also
# have functions for 64-bit times, and musl gives those out under the plain names too.
if hasattr(_libc, "__timer_settime64"):
    _ITIMERSPEC = struct.Struct("qqqq")
    _timer_settime = _libc.__timer_settime64
else:
    _ITIMERSPEC = struct.Struct("llll")
    _timer_settime = _libc.timer_settime


def boottime() -> float:
    """Return the seconds on CLOCK_BOOTTIME, which keeps running during suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class BootTimer:
    """A timerfd. `fd` is readable from the set time on, even if that passed during a suspend."""

    def __init__(self) -> None:
        self.fd = os.timerfd_create(time.CLOCK_BOOTTIME, flags=os.TFD_NONBLOCK)
        self._set_to = math.inf

    def set(self, when: float) -> None:
        """Set the time at which the timer fires. Infinity disarms it."""
        if when == self._set_to:
            return
        self._set_to = when
        os.timerfd_settime_ns(self.fd, flags=os.TFD_TIMER_ABSTIME, initial=_nanoseconds(when))

    def clear(self) -> None:
        """Reset the timer after `fd` has become readable."""
        self._set_to = math.inf
        with suppress(BlockingIOError):
            os.read(self.fd, 8)


class KillTimer:
    """A timer at which the kernel sends SIGKILL to this process.

    It works even if the process is stopped, or a thread holds the interpreter's lock. Children do
    not inherit it. Raises OSError.
    """

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        event = _SIGEVENT_HEAD.pack(0, signal.SIGKILL, _SIGEV_SIGNAL).ljust(_SIGEVENT_BYTES, b"\0")
        checked(_libc.timer_create(time.CLOCK_BOOTTIME, event, ctypes.byref(self._timer)))

    def set(self, when: float) -> None:
        """Set the time at which the timer fires. Infinity disarms it."""
        once = _ITIMERSPEC.pack(0, 0, *divmod(_nanoseconds(when), NANOSECONDS))
        checked(_timer_settime(self._timer, _TIMER_ABSTIME, once, None))

    def close(self) -> None:
        checked(_libc.timer_delete(self._timer))


def _nanoseconds(when: float) -> int:
    # A time of 0 disarms the timer.
    return 0 if when == math.inf else math.ceil(max(when * NANOSECONDS, 1))


def verify_timers() -> None:
    """Verify that both kinds of timer fire, since every guarantee rests on them. Raises OSError."""
    timer = BootTimer()
    try:
        timer.set(boottime() + TEST_DELAY_SECONDS)
        poll = select.poll()
        poll.register(timer.fd, select.POLLIN)
        if not poll.poll(TEST_TIMEOUT_SECONDS * 1000):
            raise OSError("the timer for the end of the lease does not fire on this machine")
    finally:
        os.close(timer.fd)
    pid = os.fork()
    if pid == 0:
        try:
            KillTimer().set(boottime() + TEST_DELAY_SECONDS)
            time.sleep(TEST_TIMEOUT_SECONDS)
        finally:
            os._exit(0)
    if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != -signal.SIGKILL:
        raise OSError("the timer that kills a frozen guard does not fire on this machine")


def signal_on_close(pipe_end: int, owner: int, number: signal.Signals) -> None:
    """Have the kernel signal `owner`, as kill(2) takes it, when the pipe's other end closes."""
    fcntl.fcntl(pipe_end, fcntl.F_SETOWN, owner)
    fcntl.fcntl(pipe_end, fcntl.F_SETSIG, number)
    fcntl.fcntl(pipe_end, fcntl.F_SETFL, os.O_ASYNC)


def die_with(parent: int) -> None:
    """Have the kernel kill this child when its parent dies, however it dies."""
    signal_at_parents_death(signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)  # The parent died before the prctl.


class GroupDeathSignal:
    """Kills a whole process group when its parent dies. The parent creates it before the fork.

    It is a pipe whose ends only the parent keeps. When one end closes, the kernel signals the owner
    of the other (fcntl(2), F_SETSIG). The owner is the group itself, so a reused group ID is not
    hit.
    """

    def __init__(self) -> None:
        self._ends = os.pipe()

    def arm(self, group: int) -> None:
        """Call this once the child leads `group`, with the privileges to kill that group."""
        for end in self._ends:
            signal_on_close(end, -group, signal.SIGKILL)

    def close(self) -> None:
        """Close the pipe, which kills all processes that are still in the group."""
        for end in self._ends:
            os.close(end)


def is_locked(path: Path) -> bool:
    """Return True if a process holds an exclusive flock on the file. Raises OSError."""
    with suppress(BlockingIOError), path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return False
    return True


def raise_priority() -> None:
    """Give this thread, but not its children, the highest ordinary priority. Raises OSError."""
    policy = os.SCHED_OTHER | _SCHED_RESET_ON_FORK
    os.sched_setscheduler(0, policy, os.sched_param(0))
    set_niceness(GUARD_NICENESS)


def detach_thread_from_files() -> None:
    """Give the calling thread a table of file descriptors of its own, which is empty.

    A killed process keeps its files, and so its locks and sockets, until the last thread that
    shares them has left the kernel. Raises OSError.
    """
    # Python's signal handler would write to a wakeup descriptor that this thread no longer has.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.unshare(os.CLONE_FILES)
    for fd in map(int, os.listdir("/proc/thread-self/fd")):
        with suppress(OSError):  # One of them was the directory's.
            os.close(fd)

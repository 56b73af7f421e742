"""System calls that `os` lacks, at least in a Python built for old Linux, such as conda's."""

import ctypes
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

# The same on all architectures but Alpha and MIPS. glibc has a wrapper only since 2.36.
_SYS_PIDFD_OPEN = 434
# linux/prctl.h
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
# spawn.h and signal.h, of both glibc and musl
_POSIX_SPAWN_SETSIGMASK = 0x08
_POSIX_SPAWN_SETSID = 0x80
_OPAQUE_WORDS = 128
"""More than a `sigset_t` takes, or any structure of posix_spawn."""

_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Raises OSError."""
    return checked(_libc.syscall(_SYS_PIDFD_OPEN, pid, 0))


def memfd_create(name: str) -> int:
    """Return the descriptor of a new in-memory file, which survives `exec`. Raises OSError."""
    return checked(_libc.memfd_create(name.encode(), 0))


def spawn_session(
    argv: Sequence[str],
    environment: Mapping[str, str],
    standard: Sequence[int],
    blocked: Iterable[int],
) -> int:
    """Start a program from PATH in a new session, and return its PID. Raises OSError.

    `standard` becomes its stdin, stdout and stderr, and must not be among this process's own.
    `blocked` are the signals that it begins with blocked.
    """
    words = _c_strings(argv)
    variables = _c_strings([f"{name}={value}" for name, value in environment.items()])
    mask, attributes, actions = [(ctypes.c_long * _OPAQUE_WORDS)() for _ in range(3)]
    for number in blocked:
        _libc.sigaddset(mask, number)
    _libc.posix_spawnattr_init(attributes)
    _libc.posix_spawnattr_setsigmask(attributes, mask)
    _libc.posix_spawnattr_setflags(attributes, _POSIX_SPAWN_SETSID | _POSIX_SPAWN_SETSIGMASK)
    _libc.posix_spawn_file_actions_init(actions)
    error = 0
    for new, old in enumerate(standard):
        error = error or _libc.posix_spawn_file_actions_adddup2(actions, old, new)
    pid = ctypes.c_int()
    if not error:
        error = _libc.posix_spawnp(
            ctypes.byref(pid), words[0], actions, attributes, words, variables
        )
    _libc.posix_spawn_file_actions_destroy(actions)
    _libc.posix_spawnattr_destroy(attributes)
    if error:
        raise OSError(error, os.strerror(error))
    return pid.value


def _c_strings(texts: Sequence[str]) -> ctypes.Array[ctypes.c_char_p]:
    return (ctypes.c_char_p * (len(texts) + 1))(*map(os.fsencode, texts), None)


def become_subreaper() -> None:
    """Make orphaned descendants children of this process instead of init."""
    checked(_libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))


@contextmanager
def orphans_not_adopted() -> Iterator[None]:
    """Undo `become_subreaper` during the block."""
    before = ctypes.c_int()
    checked(_libc.prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0))
    checked(_libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0))
    try:
        yield
    finally:
        checked(_libc.prctl(_PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0))


def inotify_init() -> int:
    """Return the descriptor of a new inotify instance. Raises OSError."""
    return checked(_libc.inotify_init1(os.O_CLOEXEC))


def inotify_add_watch(instance: int, path: str, mask: int) -> int:
    """Return the number of the instance's watch on what is at `path`. Raises OSError."""
    return checked(_libc.inotify_add_watch(instance, os.fsencode(path), mask))


def syncfs(descriptor: int) -> None:
    """Write the file system of this descriptor to disk. Raises OSError."""
    checked(_libc.syncfs(descriptor))


@contextmanager
def files_accessed_as(uid: int) -> Iterator[None]:
    """Give this thread a user's access to files during the block, if the process may do so."""
    before = _libc.setfsuid(uid)
    try:
        yield
    finally:
        _libc.setfsuid(before)


def set_process_title(title: str) -> None:
    """Replace the name and the command line that ps shows. Raises OSError."""
    Path("/proc/self/comm").write_bytes(title.encode())
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = map(int, fields[45:47])  # arg_start and arg_end: proc_pid_stat(5)
    ctypes.memmove(start, title.encode().ljust(end - start, b"\0"), end - start - 1)


def set_thread_name(name: bytes) -> None:
    """Replace this thread's name in /proc, which a forked child inherits."""
    checked(_libc.prctl(_PR_SET_NAME, name, 0, 0, 0))


def signal_at_parents_death(number: int) -> None:
    """Have the kernel send this signal when the thread that has forked this process ends."""
    checked(_libc.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0))


def checked(result: int) -> int:
    """Return the result of a libc function, or raise OSError from `errno` if it is negative."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result

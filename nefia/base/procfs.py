"""Reads the machine's processes from /proc (proc(5))."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from attrs import frozen

_MAX_STAT_BYTES = 4096
_PROC = Path("/proc")
_LISTS_CHILDREN = (_PROC / "thread-self/children").exists()  # CONFIG_PROC_CHILDREN
_PF_EXITING = 0x4  # linux/sched.h


@frozen
class Process:
    """A process as /proc/PID/stat describes it."""

    pid: int
    name: str
    """The name of its program, which the kernel cuts to 15 bytes."""
    parent: int
    group: int
    session: int
    started: int
    """The start time, which tells apart two processes with the same PID."""
    has_ended: bool
    """It is a zombie."""
    hangs: bool
    """It is in uninterruptible sleep, where no signal reaches it."""
    exits: bool
    """It is exiting: it runs none of its own code any more, but may still hold its files."""


def still_runs(pid: int) -> bool:
    """Return True if the process exists and is not exiting. An exit closes its files later."""
    return any(not process.exits for process in _read_processes([str(pid)]))


def started_at(pid: int) -> int | None:
    """Return `Process.started`, or None if there is no such process."""
    return next((process.started for process in _read_processes([str(pid)])), None)


def living(pids: Iterable[int]) -> list[Process]:
    """Return the processes with these PIDs that have not ended."""
    return [process for process in _read_processes(map(str, pids)) if not process.has_ended]


def command_line(process: Process) -> list[str]:
    """Return a process's arguments, or none if it has ended or hangs.

    Reading them takes its memory lock, which a hung process may hold.
    """
    if process.hangs:
        return []
    try:
        words = (_PROC / str(process.pid) / "cmdline").read_bytes().split(b"\0")[:-1]
    except OSError:
        return []
    return [os.fsdecode(word) for word in words]


def pending_signals(pid: int) -> set[int]:
    """Return the signals that a process has got while it blocks them. A zombie still has them."""
    with suppress(OSError):
        for line in (_PROC / str(pid) / "status").read_bytes().splitlines():
            if line.startswith(b"ShdPnd:"):
                mask = int(line.split()[1], 16)
                return {bit + 1 for bit in range(mask.bit_length()) if mask & 1 << bit}
    return set()


def sleeps_of(pid: int) -> int | None:
    """Return how often a process's threads have gone to sleep, or None while one of them runs."""
    total = 0
    for path in (_PROC / str(pid) / "task").glob("*/status"):
        with suppress(OSError):
            status = dict(line.split(b":", 1) for line in path.read_bytes().splitlines())
            if status[b"State"].split()[0] == b"R":
                return None
            total += int(status[b"voluntary_ctxt_switches"])
    return total


def exiting() -> list[int]:
    """Return all exiting processes of the machine.

    They have lost their environment, and with it a guard's mark, but not yet their files and locks.
    """
    return [process.pid for process in all_processes() if process.exits and not process.has_ended]


def variable(pid: int, name: str) -> str:
    """Return a variable of a process's environment; empty if it is unset or unreadable."""
    try:
        environment = (_PROC / str(pid) / "environ").read_bytes()
    except OSError:
        return ""
    prefix = f"{name}=".encode()
    for entry in environment.split(b"\0"):
        if entry.startswith(prefix):
            return entry.removeprefix(prefix).decode(errors="replace")
    return ""


def descendants(root: int, is_skipped: Callable[[int], bool] | None = None) -> Iterator[Process]:
    """Yield the descendants of a subreaper, parents before their children.

    A PID for which `is_skipped` is true is left out, with all processes below it.
    """
    children_of = _children_finder(root)
    seen = {root}
    parents = [root, root]  # The second visit finds orphans adopted meanwhile.
    while parents:
        for process in children_of(parents.pop()):
            # A process that was reaped since the listing has no parent, or its PID was reused.
            if process.parent in seen and process.pid not in seen:
                seen.add(process.pid)
                if is_skipped and is_skipped(process.pid):
                    continue
                if not process.has_ended:
                    parents.append(process.pid)
                yield process


def _children_finder(root: int) -> Callable[[int], Iterable[Process]]:
    """Return a function that lists the children of a process, for one walk down from `root`."""
    if root == os.getpid() and not has_children():  # That spares a walk through each thread.
        return lambda _: ()
    return _children_of if _LISTS_CHILDREN else _children_by_scan()


def has_children() -> bool:
    """Return True if this process has a child. A subreaper without one has no descendants."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _children_of(pid: int) -> Iterable[Process]:
    """List the children of all threads. One may be missed while another is reaped
    (proc_tid_children(5))."""
    names = []
    with suppress(OSError):
        for thread in os.listdir(f"{_PROC}/{pid}/task"):
            with suppress(OSError), open(f"{_PROC}/{pid}/task/{thread}/children", "rb") as file:
                names += file.read().decode().split()
    return _read_processes(names)


def _children_by_scan() -> Callable[[int], Iterable[Process]]:
    """Index all processes by parent. A thousand processes cost about 30 ms of the stop budget."""
    below: dict[int, list[Process]] = {}
    for process in all_processes():
        below.setdefault(process.parent, []).append(process)
    return lambda pid: below.get(pid, ())


def all_processes() -> Iterator[Process]:
    return _read_processes(os.listdir(_PROC))


def _read_processes(names: Iterable[str]) -> Iterator[Process]:
    for name in names:
        if name.isdecimal():
            with suppress(OSError):
                text = _stat_of(name)
                # The name, in parentheses, may hold anything.
                head, _, rest = text.rpartition(b")")
                fields = rest.split()
                state = fields[0]
                threads = int(fields[17])
                yield Process(
                    pid=int(name),
                    name=head.partition(b"(")[2].decode(errors="replace"),
                    parent=int(fields[1]),
                    group=int(fields[2]),
                    session=int(fields[3]),
                    started=int(fields[19]),
                    # An ended main thread shows as a zombie while other threads still run.
                    has_ended=state in b"ZX" and threads <= 1,
                    hangs=state == b"D",
                    exits=bool(int(fields[6]) & _PF_EXITING),
                )


def _stat_of(pid: str) -> bytes:
    """Read /proc/PID/stat. Raises OSError. File objects would cost more than the calls."""
    fd = os.open(f"{_PROC}/{pid}/stat", os.O_RDONLY)
    try:
        return os.read(fd, _MAX_STAT_BYTES)
    finally:
        os.close(fd)

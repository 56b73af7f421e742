"""Procfs."""

from __future__ import annotations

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
    """As /proc/PID/stat has it. `started` tells two processes of one number apart.

    `has_ended`: only its parent has not noticed yet. `hangs`: it waits where no signal reaches it.
    `exits`: it runs nothing of its own any more, but may still hold what it had open.
    """

    pid: int
    parent: int
    group: int
    session: int
    started: int
    has_ended: bool
    hangs: bool
    exits: bool


def still_runs(pid: int) -> bool:
    """Not so from before it closes its files."""
    return any(not process.exits for process in _read_processes([str(pid)]))


def exiting() -> list[int]:
    """Processes of whoever on their way out: they have lost their environment, and so their mark,
    but not yet their files and locks."""
    return [process.pid for process in all_processes() if process.exits and not process.has_ended]


def variable(pid: int, name: str) -> str:
    """Empty."""
    try:
        environment = (_PROC / str(pid) / "environ").read_bytes()
    except OSError:
        return ""
    prefix = f"{name}=".encode()
    for entry in environment.split(b"\0"):
        if entry.startswith(prefix):
            return entry.removeprefix(prefix).decode(errors="replace")
    return ""


def children_finder() -> Callable[[int], Iterable[Process]]:
    """Return a function that lists the children of a process, for one walk of the tree."""
    return _children_of if _LISTS_CHILDREN else _children_by_scan()


def has_children() -> bool:
    """Without any child, a subreaper has no descendants at all."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _children_of(pid: int) -> Iterable[Process]:
    """Of all its threads. While it reaps one, the next may be missed (proc_tid_children(5))."""
    names = []
    with suppress(OSError):
        for thread in os.listdir(f"{_PROC}/{pid}/task"):
            with suppress(OSError), open(f"{_PROC}/{pid}/task/{thread}/children", "rb") as file:
                names += file.read().decode().split()
    return _read_processes(names)


def _children_by_scan() -> Callable[[int], Iterable[Process]]:
    """It takes some 30 ms of the stop budget for each thousand processes of the machine."""
    below: dict[int, list[Process]] = {}
    for process in all_processes() if has_children() else ():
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
                fields = text[text.rindex(b")") + 2 :].split()
                state, threads = fields[0], int(fields[17])
                yield Process(
                    pid=int(name),
                    parent=int(fields[1]),
                    group=int(fields[2]),
                    session=int(fields[3]),
                    started=int(fields[19]),
                    # A first thread that has ended is a zombie too, while others may go on.
                    has_ended=state in b"ZX" and threads <= 1,
                    hangs=state == b"D",
                    exits=bool(int(fields[6]) & _PF_EXITING),
                )


def _stat_of(pid: str) -> bytes:
    """Without pathlib and file objects, which cost more than the kernel does. Raises OSError."""
    fd = os.open(f"{_PROC}/{pid}/stat", os.O_RDONLY)
    try:
        return os.read(fd, _MAX_STAT_BYTES)
    finally:
        os.close(fd)

"""Control groups (v2): one for each service, which the kernel empties in one step.

A process cannot leave its cgroup by forking, by `setsid` or by clearing its environment, and
`cgroup.kill` (Linux 5.14) also ends processes that are being forked. The files are the kernel's
own, so nothing here waits for a disk. Source: the kernel's admin-guide/cgroup-v2.rst.
"""

import errno
import os
import re
import signal
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path, PurePosixPath

_GONE = (errno.ENOENT, errno.ENODEV)
"""ENODEV comes from a file that was opened just before its cgroup was removed."""


def path_of(pid: int) -> PurePosixPath:
    """Return the cgroup of a process, relative to the cgroup namespace. Raises OSError."""
    with open(f"/proc/{pid}/cgroup", "rb") as file:
        for line in file:
            if line.startswith(b"0::"):
                return PurePosixPath(os.fsdecode(line[3:-1]))
    raise OSError("this machine has no cgroup v2")


def directory_of(pid: int) -> Path:
    """Return the directory of a process's cgroup. Raises OSError."""
    path = path_of(pid)
    with open("/proc/self/mountinfo", errors="surrogateescape") as mounts:
        for line in mounts:
            if " - cgroup2 " in line:
                root, mount_point = map(_unescaped, line.split()[3:5])
                if path.is_relative_to(root):
                    directory = Path(mount_point, path.relative_to(root))
                    if (directory / "cgroup.procs").exists():  # A later mount may cover it.
                        return directory
    raise OSError("cgroup v2 is not mounted")


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), field)


def kill(group: Path) -> None:
    """Send SIGKILL to all processes in and below a cgroup, if it exists. Raises OSError."""
    try:
        _write(group / "cgroup.kill", b"1")
    except OSError as error:
        if error.errno == errno.EROFS:  # The daemon's sandbox lets it read cgroups only.
            for pid in members(group):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        elif error.errno not in _GONE:
            raise


def is_populated(group: Path) -> bool:
    """Return True if the cgroup has a process. Raises OSError.

    An exiting process counts until it has closed its files; a zombie does not count.
    """
    try:
        return b"populated 1" in (group / "cgroup.events").read_bytes()
    except OSError as error:
        if error.errno not in _GONE:
            raise
        return False


def members(group: Path) -> list[int]:
    """Return the processes in and below a cgroup."""
    pids: list[int] = []
    for directory, _, _ in os.walk(group):
        with suppress(OSError):
            pids += map(int, Path(directory, "cgroup.procs").read_bytes().split())
    # A process of another PID namespace is listed as 0, which to kill(2) means the caller's group.
    return [pid for pid in pids if pid]


def remove(group: Path) -> None:
    """Remove a cgroup and those below it, as far as they are empty."""
    for directory, _, _ in os.walk(group, topdown=False):
        with suppress(OSError):
            os.rmdir(directory)


def remove_below(group: Path) -> None:
    """Remove the cgroups below a cgroup, as far as they are empty."""
    with suppress(OSError):
        for child in group.iterdir():
            if child.is_dir():
                remove(child)


def has_descendants(group: Path) -> bool:
    """Return True if there is a cgroup below this one. Raises OSError."""
    try:
        return b"nr_descendants 0\n" not in (group / "cgroup.stat").read_bytes()
    except OSError as error:
        if error.errno not in _GONE:
            raise
        return False


def limit_descendants(group: Path, most: int | None) -> None:
    """Limit the cgroups that can be made below a cgroup, if it exists. Raises OSError.

    Those that are there already stay. The daemon's sandbox keeps it from setting a limit.
    """
    try:
        _write(group / "cgroup.max.descendants", b"max" if most is None else b"%d" % most)
    except OSError as error:
        if error.errno not in (*_GONE, errno.EROFS):
            raise


def join(group: Path) -> None:
    """Move this process into a cgroup. Raises OSError."""
    _write(group / "cgroup.procs", b"0")


def _write(path: Path, value: bytes) -> None:
    fd = os.open(path, os.O_WRONLY)
    try:
        os.write(fd, value)
    finally:
        os.close(fd)


def name_for(mark: str) -> str:
    """Return the name of the cgroup that holds the services of the guards with this mark."""
    return f"nefia-{mark}"


class ServiceGroups:
    """The cgroups of a guard's services, by run. They exist only while they have processes.

    A *run* is the number of one start of a service. `mark` is the same for all guards of one state
    directory. Raises OSError with the reason if this guard cannot have any.
    """

    def __init__(self, mark: str) -> None:
        own = directory_of(os.getpid())
        self.directory = own / name_for(mark)
        """The parent of the services' cgroups, below the guard's own."""
        self._path = path_of(os.getpid()) / name_for(mark)
        self._by_run: dict[int, Path] = {}
        if not os.access(own / "cgroup.procs", os.W_OK):
            raise OSError(f"{own} is not writable; a unit needs Delegate=")
        self.directory.mkdir(exist_ok=True)
        try:
            if not (self.directory / "cgroup.kill").exists():
                raise OSError("the kernel has no cgroup.kill, which came with Linux 5.14")
            if (self.directory / "cgroup.type").read_text().strip() != "domain":
                raise OSError(f"{own} is a threaded cgroup")
        finally:
            remove(self.directory)

    def make(self, run: int, service: str) -> Path:
        """Create the cgroup of a run. Raises OSError."""
        group = self.directory / f"{service}-{run}"
        group.mkdir(parents=True, exist_ok=True)
        self._by_run[run] = group
        return group

    def holds(self, pid: int) -> bool:
        try:
            return path_of(pid).is_relative_to(self._path)
        except OSError:
            return False

    def members(self, run: int) -> list[int]:
        return members(self._by_run[run]) if run in self._by_run else []

    def kill(self, run: int) -> None:
        """Kill the processes of a run. After an error, `populated` still finds the run."""
        if run in self._by_run:
            with suppress(OSError):
                kill(self._by_run[run])

    def kill_all(self, spared: Collection[int] = ()) -> None:
        others = [group for run, group in self._by_run.items() if run not in spared]
        for group in others if spared else [self.directory]:
            with suppress(OSError):
                kill(group)

    def populated(self, *, keep: set[int]) -> set[int]:
        """Return the runs that have a process, and remove the cgroups of the others.

        The cgroups of the runs in `keep` stay, because their commands may be about to join.
        """
        try:
            runs = {run for run, group in self._by_run.items() if is_populated(group)}
        except OSError:
            return set(self._by_run)
        for run in self._by_run.keys() - runs - keep:
            remove(self._by_run.pop(run))
        if not self._by_run:
            remove(self.directory)
        return runs

"""Mounted file systems, as /proc describes them (proc_pid_mountinfo(5))."""

import ctypes
import errno
import os
import re
from collections import deque
from collections.abc import Container
from pathlib import Path
from typing import NamedTuple

from nefia.base.linux import checked

NFS_TYPES = ("nfs", "nfs4")

_OF_SYSTEM = ("/", "/var")
_MAX_LINKS = 40
"""The kernel follows no more in one path."""
_ESCAPE = re.compile(r"\\([0-7]{3})")
_BYTES_THE_SERVER_HAS_WRITTEN = 5
"""Its place among the numbers after `bytes:` in an NFS mount's statistics."""
_FORCE, _EXPIRE = 1, 4
"""Flags of umount2(2)."""

_libc = ctypes.CDLL(None, use_errno=True)


class Mount(NamedTuple):
    number: int
    device: str
    """Its major and minor number. Mounts of one device share their cache."""
    point: str
    kind: str
    """The type of its file system, such as `ext4`."""
    source: str
    options: tuple[str, ...]
    """Those of the file system, such as `hard` and `addr=192.0.2.9`."""

    def option(self, name: str) -> str:
        """Return an option's value, or "" if the mount lacks that option."""
        pairs = (each.partition("=") for each in self.options)
        return next((value for key, _, value in pairs if key == name), "")


def all_mounts() -> list[Mount]:
    """Return this process's mounts. It asks none of their file systems. Raises OSError."""
    return [*map(parse, _read("/proc/self/mountinfo").splitlines())]


def parse(line: str) -> Mount:
    """Parse a line of /proc/self/mountinfo."""
    of_mount, _, of_file_system = line.partition(" - ")
    number, _parent, device, _root, point, *_ = of_mount.split(" ")
    kind, source, options = of_file_system.split(" ", 2)
    return Mount(
        int(number), device, _unescaped(point), kind, _unescaped(source), tuple(options.split(","))
    )


def mount_of(path: str | Path) -> Mount:
    """Return the mount that has a file. Blocks while that does not answer. Raises OSError."""
    fd = os.open(path, os.O_PATH)
    try:
        return mount_behind(fd)
    finally:
        os.close(fd)


def mount_behind(fd: int) -> Mount:
    """Return the mount of an open file. Raises OSError."""
    lines = _read(f"/proc/self/fdinfo/{fd}").splitlines()
    number = next(int(each.split()[1]) for each in lines if each.startswith("mnt_id:"))
    for mount in all_mounts():
        if mount.number == number:
            return mount
    raise OSError("its file system is no longer mounted")


def nfs_points() -> frozenset[str]:
    """Return the directories at which NFS is mounted. It asks no server. Raises OSError."""
    return frozenset(each.point for each in all_mounts() if each.kind in NFS_TYPES)


def resolve_up_to(points: Container[str], path: str) -> str:
    """Do as `os.path.realpath` for an absolute path, but look at nothing in these mounts."""
    real = "/"
    names = deque(path.split("/"))
    links = 0
    while names:
        step = os.path.normpath(os.path.join(real, names.popleft()))
        if step != "/" and step in points:
            return os.path.normpath(os.path.join(step, *names))
        if links < _MAX_LINKS and os.path.islink(step):
            target = os.readlink(step)
            names.extendleft(reversed(target.split("/")))
            links += 1
            step = "/" if os.path.isabs(target) else real
        real = step
    return real


def is_on_own_disk(path: str) -> bool:
    """Return whether a directory is in a file system that the machine needs for itself."""
    return os.stat(path).st_dev in {os.stat(each).st_dev for each in _OF_SYSTEM}


def force_unmount(root: int) -> None:
    """Fail the pending requests of the mount whose root is open. Raises OSError, usually EBUSY."""
    checked(_libc.umount2(b"/proc/self/fd/%d" % root, _FORCE))


def require_right_to_force(root: int) -> None:
    """Raise the error that `force_unmount` would get for lack of a privilege, without its effect.

    The kernel refuses this pair of flags, but only after it has checked the privileges.
    """
    try:
        checked(_libc.umount2(b"/proc/self/fd/%d" % root, _FORCE | _EXPIRE))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise


def backlog_of(point: str) -> int:
    """Return a number that falls while the mount at `point` writes its cache out. Raises OSError.

    NFS counts the bytes that its server has taken. For any other file system there is only the
    machine's sum of unwritten pages.
    """
    written = _bytes_written_by_nfs(point, _read("/proc/self/mountstats"))
    if written is not None:
        return -written
    counters = dict(each.split() for each in _read("/proc/vmstat").splitlines())
    return int(counters["nr_dirty"]) + int(counters["nr_writeback"])


def _bytes_written_by_nfs(point: str, statistics: str) -> int | None:
    written = None
    is_this_mount = False
    for line in statistics.splitlines():
        match line.split():
            case ["device", _, "mounted", "on", mounted_on, *_]:
                is_this_mount = _unescaped(mounted_on) == point
            case ["bytes:", *numbers] if is_this_mount:
                written = int(numbers[_BYTES_THE_SERVER_HAS_WRITTEN])
    return written


def _read(path: str) -> str:
    return Path(path).read_text(encoding="utf-8", errors="replace")


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[1], 8)), text)

"""The memory that this process may use: the machine's, unless a cgroup or an rlimit allows less.

The file formats are those of proc(5) and of the kernel's documentation of cgroups v1 and v2.
"""

import os
import re
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

_LIMIT_FILES = {"cgroup": ("memory.limit_in_bytes",), "cgroup2": ("memory.max", "memory.high")}
"""The limit files for each cgroup version. Above `memory.high` the kernel throttles a process."""


def usable_bytes(proc: Path = Path("/proc")) -> int:
    """Return the lowest of all memory limits. A source that cannot be read is ignored."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *_cgroup_limits(proc)]
    # In a container with lxcfs, only this file shows the container's share.
    limits += [1024 * kib for kib in _numbers(r"^MemTotal: +(\d+) kB$", proc / "meminfo")]
    for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        soft, _ = resource.getrlimit(kind)
        if soft != resource.RLIM_INFINITY:
            limits.append(soft)
    return min(limits)


def spare_bytes(proc: Path = Path("/proc")) -> int:
    """Return how much more this process can allocate, at most, before it fails or is killed."""

    def size_of(name: str, file: str) -> list[int]:
        return [1024 * kib for kib in _numbers(rf"^{name}:\s+(\d+) kB$", proc / file)]

    swap = sum(size_of("SwapFree", "meminfo"))
    spare = [each + swap for each in size_of("MemAvailable", "meminfo")]
    spare += [each - sum(size_of("RssAnon", "self/status")) for each in _cgroup_limits(proc)]
    for kind, used in ((resource.RLIMIT_AS, "VmSize"), (resource.RLIMIT_DATA, "VmData")):
        if (soft := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            spare.append(soft - sum(size_of(used, "self/status")))
    return max(min(spare, default=usable_bytes(proc)), 0)


def _cgroup_limits(proc: Path) -> Iterator[int]:
    """Yield the limits of this process's cgroup and of its ancestors."""
    for kind, mount_point, own in _own_cgroups(proc):
        for directory in (own, *own.parents):
            for name in _LIMIT_FILES[kind]:
                yield from _numbers(r"^(\d+)$", mount_point / directory / name)
        if kind == "cgroup":  # This includes ancestors that a container cannot see.
            stat = mount_point / own / "memory.stat"
            yield from _numbers(r"^hierarchical_memory_limit (\d+)$", stat)


def _own_cgroups(proc: Path) -> Iterator[tuple[str, Path, PurePosixPath]]:
    """Yield each mounted hierarchy's type, its mount point, and our cgroup relative to it."""
    paths: dict[str, PurePosixPath] = {}
    for controllers, path in re.findall(r"(?m)^\d+:([^:]*):(.*)$", _text(proc / "self/cgroup")):
        if not controllers:
            paths["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            paths["cgroup"] = PurePosixPath(path)
    mounts = r"(?m)^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S* (\S+)$"
    for root, mount_point, kind, options in re.findall(mounts, _text(proc / "self/mountinfo")):
        has_memory = kind == "cgroup2" or "memory" in options.split(",")
        if has_memory and kind in paths and paths[kind].is_relative_to(_unescaped(root)):
            yield kind, Path(_unescaped(mount_point)), paths[kind].relative_to(_unescaped(root))


def _unescaped(path: str) -> str:
    """Decode the octal escapes with which the mount table writes spaces and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)


def _numbers(pattern: str, path: Path) -> list[int]:
    return [int(digits) for digits in re.findall(pattern, _text(path), re.MULTILINE)]


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""

"""The program with which a service's own Python compiles its modules. `bytecode` starts it.

It must run on Python 3.7 and later, with the standard library alone. It runs as root in directories
that other users may own. So it follows no symlink, and compiles only the content that was pushed.
`compileall` does neither, and would compile every module again, since it can only skip by time.
"""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import importlib.util
import json
import marshal
import os
import signal
import stat
import sys
from contextlib import ExitStack, suppress

BATCH = 100
"""So many modules share one sync of their file system."""
MAX_SOURCE_BYTES = 128 * 1024 * 1024
CHECKED_HASH = b"\x03\0\0\0"
"""The flags of bytecode that Python compares with the hash of its source (PEP 552)."""
READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
UNFINISHED = ".new"


class Batch:
    """Bytecode that gets its name only once it is durable. A torn file would fail each import."""

    def __init__(self, descriptors: ExitStack) -> None:
        self._descriptors = descriptors
        self._written: list[tuple[int, str]] = []

    def _open(self, name: str, flags: int, parent: int | None = None) -> int:
        descriptor = os.open(name, flags, 0o600, dir_fd=parent)
        self._descriptors.callback(os.close, descriptor)
        return descriptor

    def add(self, path: str, digest: str, mode: int) -> None:
        """Compile a module unless its bytecode is there. Raises whatever the compiler does."""
        place, name = os.path.split(path)
        directory = self._open(place, READING | os.O_DIRECTORY)
        if os.readlink(f"/proc/self/fd/{directory}") != place:
            return
        module = self._open(name, READING, directory)
        source = _read(module, MAX_SOURCE_BYTES)
        if hashlib.sha256(source).hexdigest() != digest:
            return
        cache_name, compiled = os.path.split(importlib.util.cache_from_source(name))
        cache = self._cache_in(directory, cache_name)
        header = importlib.util.MAGIC_NUMBER + CHECKED_HASH + importlib.util.source_hash(source)
        with suppress(OSError):
            if _read(self._open(compiled, READING, cache), len(header)) == header:
                return
        code = marshal.dumps(compile(source, path, "exec", dont_inherit=True))
        with suppress(FileNotFoundError):
            os.unlink(compiled + UNFINISHED, dir_fd=cache)
        output = self._open(compiled + UNFINISHED, os.O_WRONLY | os.O_CREAT | os.O_EXCL, cache)
        with open(output, "wb", closefd=False) as file:
            file.write(header + code)
        _own(output, like=module, mode=mode & 0o644)
        self._written.append((cache, compiled))

    def _cache_in(self, directory: int, name: str) -> int:
        """Open the directory of the bytecode. A new one admits those whom its parent admits."""
        try:
            os.mkdir(name, 0o700, dir_fd=directory)
        except FileExistsError:
            return self._open(name, READING | os.O_DIRECTORY, directory)
        cache = self._open(name, READING | os.O_DIRECTORY, directory)
        _own(cache, like=directory, mode=0o755)
        return cache

    def finish(self) -> None:
        by_device = {os.fstat(cache).st_dev: cache for cache, _ in self._written}
        if any(ctypes.CDLL(None).syncfs(cache) for cache in by_device.values()):
            return
        for cache, name in self._written:
            with suppress(OSError):  # The next version may have deleted the directory.
                os.rename(name + UNFINISHED, name, src_dir_fd=cache, dst_dir_fd=cache)


def _read(descriptor: int, most_bytes: int) -> bytes:
    found = os.fstat(descriptor)
    is_regular = stat.S_ISREG(found.st_mode)
    return os.read(descriptor, min(found.st_size, most_bytes)) if is_regular else b""


def _own(descriptor: int, like: int, mode: int) -> None:
    found = os.fstat(like)
    os.fchown(descriptor, found.st_uid, found.st_gid)
    os.fchmod(descriptor, mode)


def main() -> None:
    job = json.loads(sys.stdin.buffer.read())
    signal.alarm(job["seconds"])
    os.nice(19)
    turn = os.open(job["turn"], READING) if job["turn"] else None
    if turn is not None:
        fcntl.flock(turn, fcntl.LOCK_EX)
    modules = job["modules"]
    for start in range(0, len(modules), BATCH):
        if turn is not None and os.pread(turn, len(job["token"]), 0) != job["token"].encode():
            return
        with ExitStack() as descriptors:
            batch = Batch(descriptors)
            for path, digest, mode in modules[start : start + BATCH]:
                with suppress(Exception):  # A package may have a template that ends in .py.
                    batch.add(path, digest, mode)
            batch.finish()


if __name__ == "__main__":
    main()

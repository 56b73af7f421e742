"""A program that leaves each kind of write pending on a share: pending_writes.py DIRECTORY.

It opens a file for each kind, and prints `ready`. At a line of input, a process for each kind
writes OLD, which may hang, and it prints `written`. All then wait to be killed.
"""

import mmap
import os
import signal
import sys
import time

SIZE = 8192
FIRST, OLD, NEW = (bytes([each]) * SIZE for each in b"fon")


def mapped(name: str, fd: int, mapping: mmap.mmap) -> None:
    mapping[:] = OLD


def buffered(name: str, fd: int, mapping: mmap.mmap) -> None:
    os.pwrite(fd, OLD, 0)


def synced(name: str, fd: int, mapping: mmap.mmap) -> None:
    os.pwrite(fd, OLD, 0)
    os.fsync(fd)


def closed(name: str, fd: int, mapping: mmap.mmap) -> None:
    os.pwrite(fd, OLD, 0)
    os.close(fd)


def direct(name: str, fd: int, mapping: mmap.mmap) -> None:
    aligned = mmap.mmap(-1, SIZE)
    aligned[:] = OLD
    os.pwrite(fd, aligned, 0)


def truncated(name: str, fd: int, mapping: mmap.mmap) -> None:
    os.ftruncate(fd, 0)


def renamed(name: str, fd: int, mapping: mmap.mmap) -> None:
    os.rename(name, f"{name}.away")


def deleted(name: str, fd: int, mapping: mmap.mmap) -> None:
    os.unlink(name)


WRITES = (mapped, buffered, synced, closed, direct, truncated, renamed, deleted)
NAMES = tuple(each.__name__ for each in WRITES)


def main() -> None:
    os.chdir(sys.argv[1])
    go, tell_go = os.pipe()
    for write in WRITES:
        is_ready, tell_ready = os.pipe()
        if os.fork() == 0:
            fd = os.open(write.__name__, os.O_RDWR | (os.O_DIRECT if write is direct else 0))
            mapping = mmap.mmap(fd, SIZE)
            assert mapping[:] == FIRST
            os.write(tell_ready, b"!")
            os.read(go, 1)
            write(write.__name__, fd, mapping)
            signal.pause()
        os.close(tell_ready)
        assert os.read(is_ready, 1)
    print("ready", flush=True)
    sys.stdin.readline()
    os.write(tell_go, bytes(len(WRITES)))
    time.sleep(0.2)  # Most of them hang, and so cannot say that they have begun.
    print("written", flush=True)
    signal.pause()


if __name__ == "__main__":
    main()

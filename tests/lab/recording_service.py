"""A service that records when it runs, so that a test can detect two copies at once.

    python -I -S recording_service.py DIRECTORY polite|stubborn

At its start it locks DIRECTORY, which all nodes share. Finding the lock taken is a violation, and
is recorded. It then writes the time to its own file about every millisecond, so its end is known
however it dies. A stubborn service ignores SIGTERM, and so does its detached child, which holds the
lock too. Times are seconds on CLOCK_MONOTONIC.
"""

import fcntl
import mmap
import os
import signal
import struct
import sys
import time
from typing import NoReturn

LOCK = ".lock"
LIFE = struct.Struct("dd?")
"""The start, the last heartbeat, and whether it got the lock. Alignment prevents torn reads."""
BEAT_SECONDS = 0.001


def take_lock(directory: str) -> bool:
    """Take the lock, which stays held until this process and all its later children have exited."""
    fd = os.open(f"{directory}/{LOCK}", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def live(directory: str, service: int, began: float, has_lock: bool) -> NoReturn:
    """Write heartbeats until killed, to a file named NODE.TERM.SERVICE_PID.OWN_PID."""
    environment = os.environ
    name = f"{environment['NEFIA_NODE_ID']}.{environment['NEFIA_TERM']}.{service}.{os.getpid()}"
    fresh = f"{directory}/.{name}"
    fd = os.open(fresh, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.truncate(fd, LIFE.size)
    memory = mmap.mmap(fd, LIFE.size)
    LIFE.pack_into(memory, 0, began, began, has_lock)
    os.rename(fresh, f"{directory}/{name}")
    # pack_into writes zeros first, so a reader could see a service without its lock.
    times = memoryview(memory)[:16].cast("d")
    while True:
        times[1] = time.monotonic()
        time.sleep(BEAT_SECONDS)


def main(directory: str, mode: str) -> NoReturn:
    has_lock = take_lock(directory)
    began = time.monotonic()
    service = os.getpid()
    if mode == "stubborn":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if os.fork() == 0:
            os.setsid()
            if os.fork():
                os._exit(0)
            live(directory, service, began, has_lock)
        os.wait()
    live(directory, service, began, has_lock)


if __name__ == "__main__":
    main(*sys.argv[1:])

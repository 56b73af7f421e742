"""The lock that admits only one process to a data directory."""

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from nefia.base import errors
from nefia.base.container import stop_command

LOCK_FILE = "lock"
MAX_PID_BYTES = 20


class DirectoryLock:
    """The flock on `<directory>/lock`. It is held until `release` or the end of the process."""

    def __init__(self, directory: Path) -> None:
        """Raises `DataInUse` at once if another process, or another store in this one, holds it."""
        path = directory / LOCK_FILE
        self._fd: int | None = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if not isinstance(error, BlockingIOError):
                self.release()
                raise
            holder = ""
            with suppress(OSError):
                holder = os.pread(self._fd, MAX_PID_BYTES, 0).decode("ascii", "replace").strip()
            self.release()
            raise errors.DataInUse(
                f"{directory} is in use by process {holder or 'unknown'}",
                hint=f"stop that process first; for the daemon, run {stop_command()}",
            ) from None
        with suppress(OSError):  # The pid is only for error messages; the lock holds without it.
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, b"%d\n" % os.getpid(), 0)

    def release(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

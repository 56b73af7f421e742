"""The daemon's limit on open files, and the reserve that clients from outside may not use."""

import resource

WANTED_FILES = 65_536
"""As in nefia.service. Docker 29 and most shells give a process 1,024, and let it take more."""
RESERVED_FILES = 256
"""They are left for the log, the other members, the admin socket, and programs such as wg."""


def raise_limit() -> None:
    """Take as many of `WANTED_FILES` as the hard limit allows. A higher limit stays."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, WANTED_FILES)), hard))


def is_in_reserve(descriptor: int) -> bool:
    """Return whether a connection that was just accepted has to be closed again.

    The kernel hands out the lowest free number, so all numbers below `descriptor` are in use.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return descriptor >= limit - min(RESERVED_FILES, limit // 4)

"""Lets a service's own user run the tests' Python, which may lie in root's home."""

import shlex
import stat
import sys
from pathlib import Path

from tests import ROOT
from tests.lab.hosts import Host


def open_python_to_all(host: Host) -> None:
    """On this host alone, replace each closed directory above Python and nefia by an open one.

    The open one holds only Python and nefia. No mode changes on the real disk.
    """
    places = {Path(each) for each in (sys.base_prefix, sys.prefix, ROOT)}
    places |= {each.resolve() for each in places}
    hidden = sorted(each for each in places if _topmost_closed(each))
    kept = {f"/run/open-{number}": shlex.quote(str(it)) for number, it in enumerate(hidden)}
    closed = {shlex.quote(str(_topmost_closed(each))) for each in hidden}
    host.shell(
        "umask 022",
        *(f"mkdir {copy} && mount --rbind {place} {copy}" for copy, place in kept.items()),
        *(f"mount -t tmpfs -o mode=755 tmpfs {each}" for each in closed),
        *(f"mkdir -p {place} && mount --rbind {copy} {place}" for copy, place in kept.items()),
    )


def _topmost_closed(place: Path) -> Path | None:
    closed = [each for each in place.parents if not each.stat().st_mode & stat.S_IXOTH]
    return closed[-1] if closed else None

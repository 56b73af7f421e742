"""Says which of the files that a service names must be equal on all servers.

Data is what a service declares, and all else that it names is code. Code in `files:` is copied.
Other code is compared, by a push and for drift, unless it lies in one of the places listed here.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from nefia.config.schema.service_base import SCRATCH
from nefia.linux import mounts

ELF = b"\x7fELF"
"""A compiled program begins so. It differs with the server's architecture."""
OF_OPERATOR = ("/usr/local", "/usr/src")
OF_DISTRIBUTION = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/boot", "/etc/ssl/certs")
"""These differ whenever one server is upgraded before the others."""
OF_MACHINE = (
    *("/var/lib", "/var/spool", "/sys"),
    *("/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/etc/machine-id", "/etc/ssh"),
    *("/etc/passwd", "/etc/shadow", "/etc/group", "/etc/localtime", "/etc/timezone"),
)
"""The places of state and mail, and what makes a machine this very one."""
OF_INSTALLER = ("__pycache__", "node_modules", "site-packages")


def is_compared(path: str, left_out: Iterable[str | Path] = ()) -> bool:
    """`left_out` has the real paths of further places, such as the declared data. Blocks."""
    real = Path(os.path.realpath(path))
    lineage = {real, *real.parents}
    names = {*map(str, lineage)}
    if os.path.basename(path) == "nefia":  # Each launcher names its own environment.
        return False
    if names & {*SCRATCH, *OF_MACHINE, *map(str, left_out)}:
        return False
    if any(map(_is_installed, {*lineage, *Path(path).parents})):
        return False
    return not is_of_distribution(str(real))


def is_of_distribution(path: str) -> bool:
    lineage = {path, *map(str, Path(path).parents)}
    return bool(lineage & {*OF_DISTRIBUTION}) and not lineage & {*OF_OPERATOR}


def real_paths(names: Iterable[str], *, beside: Iterable[str] = ()) -> frozenset[str]:
    """Resolve declared places. The name of a volume is dropped.

    An NFS share may hang, and behind a shut gate it does so until this daemon has joined the
    cluster. So a link in a share is followed only if the caller reads a path `beside` it anyway.
    """
    paths = [name for name in names if os.path.isabs(name)]
    shares = mounts.nfs_points() if paths else frozenset()
    if not shares:
        return frozenset(map(os.path.realpath, paths))
    read = [Path(mounts.resolve_up_to(shares, os.path.abspath(each))) for each in beside]
    avoided = {it for it in shares if not any(each.is_relative_to(it) for each in read)}
    return frozenset(mounts.resolve_up_to(avoided, path) for path in paths)


def _is_installed(directory: Path) -> bool:
    """Return whether a package manager fills the directory, on each machine in its own way."""
    return directory.name in OF_INSTALLER or os.path.exists(directory / "pyvenv.cfg")

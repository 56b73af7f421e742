"""Compares the files that a service may read, and that a push does not copy.

Suppose that a service runs `node server.js` in /opt/shop, without `files:`. The operator edits a
module on one server and pushes. Nothing in the bundle has changed, so the next failover would run
the old code. The servers therefore compare such files during the check of a push, which is refused
if they differ.

But /opt/shop also has the program's log, which is meant to differ. One rule tells the two apart:
**a file counts unless the service may have written it.** A service does not write its own script
or settings. Nor has it written a file that two servers have alike, since it runs on one at a time.
"""

import fcntl
import os
import re
import signal
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from nefia.base.text import is_printable
from nefia.config.environment import search_path
from nefia.config.files.data import SQLITE_HEADER
from nefia.config.files.sets import BYTECODE
from nefia.config.kinds import kind_of
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.programs import CODE_KEYS, programs_run_by

DIGEST_BYTES = 16
ELF = b"\x7fELF"
MAX_NAMED_BYTES = 16 * 1024 * 1024
MAX_FOUND_BYTES = 256 * 1024
"""Of a larger file, only the size and this much of its beginning are compared. The first limit is
for a file that the settings name, and the second for one that is found in a directory."""
MAX_DIRECTORIES = 500
MAX_FILES = 2000
"""The most that are compared below one directory, from the top down."""
MAX_LISTED_BYTES = 512 * 1024
"""The most bytes of all paths and digests, which must fit into one answer."""

IMAGE = "the image "
"""Precedes the name of a container image, which is compared like a file."""
ONLY_READ = "="
"""Precedes the digest of a file that the service is known only to read."""
WRITTEN = "written"
"""Replaces the digest of a file that a process has open for writing."""
EMPTY = "empty"
"""Replaces that of an empty file. Two of those prove nothing, since a rotation leaves a log so."""

OF_OPERATOR = ("/usr/local", "/usr/src")
OF_DISTRIBUTION = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/boot", "/etc/ssl/certs")
"""These differ whenever one server is upgraded before the others."""
OF_MACHINE = (
    *("/run", "/var/cache", "/var/lib", "/var/log", "/var/spool", "/dev", "/proc", "/sys"),
    *("/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/etc/machine-id", "/etc/ssh"),
    *("/etc/passwd", "/etc/shadow", "/etc/group", "/etc/localtime", "/etc/timezone"),
)
"""The places of data, logs and pid files, and what makes a machine this very one."""
OF_EVERYBODY = ("/", "/etc", "/home", "/opt", "/srv", "/tmp", "/var", "/var/tmp")
"""A service may work in one of these, but few of the files below it are the service's."""
OF_INSTALLER = (BYTECODE, "node_modules", "site-packages")
OPTION = re.compile(r"^-[^=]*=")
"""What precedes the path in an argument such as `--config=/opt/app/app.conf`."""


def digests(
    plan: PushPlan,
    services: Iterable[ServiceConfig],
    data: Collection[Path],
    salt: bytes,
) -> dict[str, str]:
    """Return a salted digest of each such file that this node can read, by its path. Blocks.

    `data` has the real paths of the declared data.
    """
    tops = [
        plan.directory,
        *plan.files,
        *(Path(it) for each in plan.file_sets for it in each.paths),
    ]
    places = _Places([*(Path(os.path.realpath(top)) for top in tops), *data])
    only_read: list[str] = []
    named: list[str] = []
    directories: list[str] = []
    found: dict[str, str] = {}
    for service in services:
        named += _named_paths(service)
        declared = [*kind_of(service).compared_files()]
        only_read += [*_scripts(service), *kind_of(service).code_files(), *declared]
        directories += filter(None, [service.directory_for("run"), *declared])
        for name, value in kind_of(service).images():
            found[IMAGE + name] = ONLY_READ + _salted(salt, repr(value).encode())

    for path in filter(places.should_be_equal, _normal(only_read)):
        digest = _digest(path, salt, MAX_NAMED_BYTES)
        found[path] = digest if digest in ("", WRITTEN) else ONLY_READ + digest
    for path in filter(places.should_be_equal, _normal(named)):
        found.setdefault(path, _digest(path, salt, MAX_NAMED_BYTES))
    for directory in _normal(directories):
        for path in islice(places.files_below(directory), MAX_FILES):
            found.setdefault(path, _digest(path, salt, MAX_FOUND_BYTES))
    return dict(_listable(found))


def differing(servers: Collection[Mapping[str, str]]) -> list[str]:
    """Return the files that differ by the servers' `digests`, and that the service has not written.

    A file counts only where it is, since it may be on a volume that only the leader has mounted.
    """
    copies: dict[str, list[str]] = {}
    for server in servers:
        for path, digest in server.items():
            copies.setdefault(path, []).append(digest)
    alike = {path for path, each in copies.items() if _has_a_pair(each)}
    sorts = {_sort_of(path) for path in alike if WRITTEN not in copies[path]}

    def counts(path: str) -> bool:
        if WRITTEN in copies[path]:  # It may be a log that was once copied with its directory.
            return False
        if path in alike or any(each.startswith(ONLY_READ) for each in copies[path]):
            return True
        # Two servers have no third copy to go by, so the file is judged by others of its sort.
        return len(servers) == 2 and _sort_of(path) in sorts

    def differs(path: str) -> bool:
        return len({each.removeprefix(ONLY_READ) for each in copies[path]}) > 1

    return [path for path in sorted(copies) if differs(path) and counts(path)]


def _has_a_pair(digests: Iterable[str]) -> bool:
    filled = [each for each in digests if each != EMPTY]
    return len(set(filled)) < len(filled)


def _sort_of(path: str) -> str:
    """Return the file's ending. Without one, it is like the other such files in its directory."""
    return os.path.splitext(path)[1] or os.path.dirname(path)


def _scripts(service: ServiceConfig) -> Iterator[str]:
    return (it.path() or "" for it in programs_run_by(service) if it.key in CODE_KEYS)


def _named_paths(service: ServiceConfig) -> Iterator[str]:
    """Yield each word of a service's command lines, as a path."""
    for key in CODE_KEYS:
        arguments = getattr(service, key, ())
        of_scripts = [word for each in arguments for word in each.split()]  # As after `sh -c`.
        for word in (*arguments, *of_scripts):
            yield search_path(service, key).located(OPTION.sub("", word))


def _normal(paths: Iterable[str]) -> Iterable[str]:
    return dict.fromkeys(os.path.normpath(path) for path in paths if os.path.isabs(path))


def _listable(found: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    room_bytes = MAX_LISTED_BYTES
    for path, digest in found.items():
        if digest and is_printable(path):
            room_bytes -= len(path.encode()) + len(digest)
            if room_bytes < 0:
                return
            yield path, digest


class _Places:
    """Knows where the servers may differ. `left_out` has the real paths of copies and of data."""

    def __init__(self, left_out: Iterable[Path]) -> None:
        self._left_out = set(left_out)

    def should_be_equal(self, path: str) -> bool:
        real = Path(os.path.realpath(path))
        lineage = {real, *real.parents}
        if os.path.basename(path) == "nefia":  # Each launcher names its own environment.
            return False
        if lineage & self._left_out or any(map(_is_installed, {*lineage, *Path(path).parents})):
            return False
        names = {*map(str, lineage)}
        return bool(names & {*OF_OPERATOR}) or not names & {*OF_DISTRIBUTION, *OF_MACHINE}

    def files_below(self, top: str) -> Iterator[str]:
        """Yield the upper files first, so that a large directory of uploads hides no code."""
        waiting = deque([] if os.path.realpath(top) in OF_EVERYBODY else [top])
        for _ in range(MAX_DIRECTORIES):
            if not waiting:
                return
            directory = waiting.popleft()
            if not self.should_be_equal(directory):
                continue
            with suppress(OSError), os.scandir(directory) as entries:
                for entry in sorted(entries, key=lambda each: each.name):
                    if entry.is_dir(follow_symlinks=False):
                        if not entry.name.startswith("."):  # Such as .git and .cache.
                            waiting.append(entry.path)
                    elif self.should_be_equal(entry.path):
                        yield entry.path


def _is_installed(directory: Path) -> bool:
    """Return whether a package manager fills the directory, on each machine in its own way."""
    return directory.name in OF_INSTALLER or os.path.exists(directory / "pyvenv.cfg")


def _digest(path: str, salt: bytes, most_bytes: int) -> str:
    """Return a file's digest, `WRITTEN` or `EMPTY`. Return "" for a file that is not compared.

    A database is data, and a compiled program differs with the server's architecture.
    """
    try:
        if not os.path.isfile(path):
            return ""
        with open(path, "rb") as file:
            if _is_open_for_writing(file):
                return WRITTEN
            size = os.fstat(file.fileno()).st_size
            content = file.read(most_bytes)
    except OSError:
        return ""
    if content.startswith((ELF, SQLITE_HEADER)):
        return ""
    if not content:
        return EMPTY
    return _salted(salt, b"%d %s" % (size, content))


def _salted(salt: bytes, content: bytes) -> str:
    return blake2b(b"%s %s" % (salt, content), digest_size=DIGEST_BYTES).hexdigest()


def _is_open_for_writing(file: BinaryIO) -> bool:
    """The kernel refuses a read lease on such a file. It tells only the file's owner."""
    try:
        # An opening during the lease sends a signal, and the usual one would end this process.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False

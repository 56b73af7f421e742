"""Compares the files that a service may read, and that a push does not copy.

Suppose that a service runs `node server.js` in /opt/shop, without `files:`. The operator edits a
module on one server and pushes. Nothing in the bundle has changed, so the next failover would run
the old code. The servers therefore compare such files during the check of a push, which is refused
if they differ.

**A file counts if two servers have it, and their copies differ.** `config.compared` has the places
that are left out, among them all that a service may write. `config.edits` has the rule for a unit's
configuration.
"""

import os
import re
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import combinations, islice
from pathlib import Path

from nefia.base.text import is_printable
from nefia.config import edits
from nefia.config.compared import ELF, is_compared
from nefia.config.environment import search_path
from nefia.config.files.databases import SQLITE_HEADER
from nefia.config.kinds import kind_of
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.programs import CODE_KEYS, programs_run_by

DIGEST_BYTES = 16
MAX_NAMED_BYTES = 16 * 1024 * 1024
MAX_FOUND_BYTES = 256 * 1024
"""A file's first digest covers its size and this much of its beginning, as on a server of 0.10.0.
The first limit is for a file that the settings name, and the second for one in a directory."""
MAX_WHOLE_BYTES = 1024 * 1024 * 1024
WHOLE_SECONDS = 8.0
"""The limits on reading all larger files whole. A server that answers late is not compared."""
BLOCK_BYTES = 1024 * 1024
MAX_DIRECTORIES = 500
MAX_FILES = 2000
"""The most that are compared below one directory, from the top down."""
MAX_LISTED_BYTES = 512 * 1024
"""The most bytes of all paths and digests, which must fit into one answer."""

IMAGE = "the image "
"""Precedes the name of a container image, which is compared like a file."""
WHOLE = "the whole of "
"""Precedes the path of a larger file, for its second digest. A server that lacks that digest is
still compared by the first."""
OF_EVERYBODY = ("/", "/etc", "/home", "/opt", "/srv", "/tmp", "/var", "/var/tmp")
"""A service may work in one of these, but few of the files below it are the service's."""
DOTENV = ".env"
"""Libraries such as python-dotenv load this file from the directory of the script that runs."""
OPTION = re.compile(r"^-[^=]*=")
"""What precedes the path in an argument such as `--config=/opt/app/app.conf`."""


def digests(
    plan: PushPlan,
    services: Sequence[ServiceConfig],
    data: Collection[str],
    salt: bytes,
) -> dict[str, str]:
    """Return a salted digest of each such file that this node can read, by its path. Blocks.

    `data` has the real paths of the declared data.
    """
    copied = [*plan.files, *(Path(it) for each in plan.file_sets for it in each.paths)]
    copied_or_data = frozenset({*map(os.path.realpath, copied), *data})
    left_out = copied_or_data | {os.path.realpath(plan.directory)}
    named: list[str] = []
    directories: list[str] = []
    found: dict[str, str] = {}
    for service in services:
        declared = [*kind_of(service).compared_files()]
        named += [*_scripts(service), *kind_of(service).code_files(), *declared]
        named += _named_paths(service)
        directories += filter(None, [service.directory_for("run"), *declared])
        for name, value in kind_of(service).images():
            found[IMAGE + name] = _salted(salt, repr(value).encode())

    most_bytes = {path: MAX_NAMED_BYTES for path in _normal(named) if is_compared(path, left_out)}
    # A push copies a script beside nefia.yaml, but not the variables that lie there too.
    for path in _dotenv_files(it for it in _normal(named) if is_compared(it, data)):
        if is_compared(path, copied_or_data):
            most_bytes.setdefault(path, MAX_FOUND_BYTES)
    for directory in _normal(directories):
        for path in islice(_files_below(directory, left_out), MAX_FILES):
            most_bytes.setdefault(path, MAX_FOUND_BYTES)
    found |= {path: _digest(path, salt, most) for path, most in most_bytes.items()}
    for unit in (each for service in services for each in service.units):
        for key, digest in edits.digests(unit, left_out).items():
            found[key] = _salted(salt, digest.encode())
    sizes = {path: _size(path) for path in most_bytes if found[path]}
    larger = {path: size for path, size in sizes.items() if size > most_bytes[path]}
    found.update(_whole_digests(larger, salt))
    return dict(_listable(found))


def differing(servers: Sequence[Mapping[str, str]]) -> list[str]:
    """Return the files that differ by the servers' `digests`.

    A file counts only where it is, since it may be on a volume that only the leader has mounted.
    """
    copies: dict[str, set[str]] = {}
    for server in servers:
        for path, digest in server.items():
            copies.setdefault(path, set()).add(digest)
    unequal = {
        path.removeprefix(WHOLE)
        for path, each in copies.items()
        if len(each) > 1 and not edits.is_of_edit(path)
    }
    return sorted(unequal.union(*(edits.differing(*pair) for pair in combinations(servers, 2))))


def _scripts(service: ServiceConfig) -> Iterator[str]:
    return (it.path() or "" for it in programs_run_by(service) if it.key in CODE_KEYS)


def _named_paths(service: ServiceConfig) -> Iterator[str]:
    """Yield each word of a service's command lines, as a path."""
    for key in CODE_KEYS:
        arguments = getattr(service, key, ())
        of_scripts = [word for each in arguments for word in each.split()]  # As after `sh -c`.
        for word in (*arguments, *of_scripts):
            yield search_path(service, key).located(OPTION.sub("", word))


def _dotenv_files(named: Iterable[str]) -> Iterator[str]:
    """Yield the place of a `DOTENV` beside each file, and beside the target of a symlink."""
    for path in filter(os.path.isfile, named):
        for script in (path, os.path.realpath(path)):
            yield os.path.join(os.path.dirname(script), DOTENV)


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


def _files_below(top: str, left_out: Collection[str]) -> Iterator[str]:
    """Yield the upper files first, so that a large directory further down hides no code."""
    waiting = deque([] if os.path.realpath(top) in OF_EVERYBODY else [top])
    for _ in range(MAX_DIRECTORIES):
        if not waiting:
            return
        directory = waiting.popleft()
        if not is_compared(directory, left_out):
            continue
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in sorted(entries, key=lambda each: each.name):
                if entry.is_dir(follow_symlinks=False):
                    if not entry.name.startswith("."):  # Such as .git and .cache.
                        waiting.append(entry.path)
                elif is_compared(entry.path, left_out):
                    yield entry.path


def _digest(path: str, salt: bytes, most_bytes: int) -> str:
    """Return "" for a file that is not compared: a database, or a compiled program."""
    try:
        if not os.path.isfile(path):
            return ""
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            content = file.read(most_bytes)
    except OSError:
        return ""
    if content.startswith((ELF, SQLITE_HEADER)):
        return ""
    return _salted(salt, b"%d %s" % (size, content))


def _size(path: str) -> int:
    with suppress(OSError):
        return os.path.getsize(path)
    return 0


def _whole_digests(sizes: Mapping[str, int], salt: bytes) -> Iterator[tuple[str, str]]:
    """Read the smallest files first, so that a video leaves room for a bundle of scripts."""
    deadline = time.monotonic() + WHOLE_SECONDS
    room_bytes = MAX_WHOLE_BYTES
    for path in sorted(sizes, key=sizes.__getitem__):
        if sizes[path] > room_bytes:
            return
        digest = blake2b(salt, digest_size=DIGEST_BYTES)
        with suppress(OSError), open(path, "rb") as file:
            for block in iter(partial(file.read, BLOCK_BYTES), b""):
                if time.monotonic() > deadline:
                    return
                room_bytes -= len(block)
                digest.update(block)
            yield WHOLE + path, digest.hexdigest()


def _salted(salt: bytes, content: bytes) -> str:
    return blake2b(b"%s %s" % (salt, content), digest_size=DIGEST_BYTES).hexdigest()

"""Compares what operators have done to a unit's configuration, where `files:` does not copy it.

Suppose that somebody adds a zone to /etc/knot/knot.conf on node-1. The unit does not name that
file, so node-2 would start knot with the package's default. Yet the servers cannot simply compare
/etc/knot, since packages differ in their versions, and make keys on each machine.

So each server lists the *edits* in its unit's places: all but the files that are as their package
has installed them. An edit that only one server has is a difference. One that both have differs
only if both of its digests do:

* `EXACT` is that of the content.
* `PLAIN` leaves out what a package fills in. That is the machine's name, as in postfix's main.cf,
  and the whole content of a generated file that is private, binary or a key.
"""

import os
import re
import socket
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b, md5
from itertools import islice
from pathlib import PurePath

from nefia.config import packages, units
from nefia.config.compared import is_compared
from nefia.config.files.stamps import remembered

EXACT = "//exact"
PLAIN = "//plain"
EXAMINED = "//examined"
"""These end the keys of the digests. The last follows a place, all of whose edits are listed."""
DIGEST_BYTES = 16
MAX_FILES = 1000
"""A place with more is not compared."""
MAX_FILE_BYTES = 1024 * 1024

_NO_CONFIGURATION = re.compile(r"\..*|.*~|.*\.(dpkg|ucf)-[a-z]+")
"""The names of what editors and package managers leave beside a file."""
_KEY = b"-----BEGIN "


def digests(unit: str, left_out: frozenset[str]) -> dict[str, str]:
    """Return the digests of a unit's edits, which may be of secrets. Blocks.

    `left_out` has the real paths of what is copied, and of the declared data.
    """
    package = packages.package_of(unit)
    places = [*package.configuration]
    for shown in units.show_recent(unit, "ConfigurationDirectory"):
        places += [f"{packages.ETC}/{it}" for it in units.words(shown["ConfigurationDirectory"])]
    found: dict[str, str] = {}
    for place in places:
        if os.path.lexists(place) and is_compared(place, left_out):
            arguments = place, package.installed, left_out, socket.gethostname()
            found |= remembered([place], _edits_in, *arguments)
    return found


def is_of_edit(key: str) -> bool:
    return key.endswith((EXACT, PLAIN, EXAMINED))


def examined_for(path: str) -> list[str]:
    """Return the keys of which a server has one if it lists the edits of this file."""
    return [f"{each}{EXAMINED}" for each in (path, *PurePath(path).parents)]


def differing(one: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Return the files that two servers have edited differently. Other keys are ignored."""
    edited = {key.removesuffix(EXACT) for key in (*one, *other) if key.endswith(EXACT)}
    return [
        path
        for path in sorted(edited)
        if any(key in one and key in other for key in examined_for(path))
        if all(one.get(path + kind) != other.get(path + kind) for kind in (EXACT, PLAIN))
    ]


def _edits_in(
    place: str, installed: Iterable[tuple[str, str]], left_out: frozenset[str], host: str
) -> dict[str, str]:
    sums = {path: it for path, it in installed if PurePath(path).is_relative_to(place)}
    present = [*islice(_files_at(place, left_out), MAX_FILES + 1)]
    if len(present) > MAX_FILES:
        return {}
    deleted = [it for it in sums if not os.path.lexists(it) and is_compared(it, left_out)]
    found = {path + kind: _digest(b"deleted") for path in deleted for kind in (EXACT, PLAIN)}
    for path in present:
        with suppress(OSError):  # It has just gone.
            content, is_public = _read(path)
            if md5(content, usedforsecurity=False).hexdigest() == sums.get(path):
                continue
            is_text = b"\0" not in content and _KEY not in content
            may_be_generated = path not in sums and not (is_public and is_text)
            found[path + EXACT] = _digest(content)
            found[path + PLAIN] = _digest(b"" if may_be_generated else _without(host, content))
    # It comes last, so that a list which is cut short shows no false differences.
    return found | {place + EXAMINED: _digest(b"")}


def _files_at(path: str, left_out: frozenset[str]) -> Iterator[str]:
    """Yield the regular files and the links at or below a path."""
    if not is_compared(path, left_out):
        return
    with suppress(OSError):
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode):
            for name in sorted(os.listdir(path)):
                if not _NO_CONFIGURATION.fullmatch(name):
                    yield from _files_at(f"{path}/{name}", left_out)
        elif stat.S_ISREG(mode) or stat.S_ISLNK(mode):
            yield path


def _read(path: str) -> tuple[bytes, bool]:
    """Return a file's content or a link's target, and whether everybody may read it."""
    if os.path.islink(path):
        return os.fsencode(os.readlink(path)), True
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return file.read(MAX_FILE_BYTES), bool(os.fstat(file.fileno()).st_mode & stat.S_IROTH)


def _without(host: str, content: bytes) -> bytes:
    name = re.escape(os.fsencode(host.partition(".")[0]))
    return re.sub(rb"(?<![\w-])%s(?![\w-])" % name, b"\0", content)


def _digest(content: bytes) -> str:
    return blake2b(content, digest_size=DIGEST_BYTES).hexdigest()

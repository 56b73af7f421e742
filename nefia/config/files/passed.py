"""Remembers which files have passed a service's `validate` on this machine.

A push checks its files first and installs them later, and a rollback brings back files that have
passed before. An application may take seconds to import, which would prolong each of those steps.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec.structs import replace

from nefia.base.atomic_files import write_atomically
from nefia.config.files.contents import digest_of_content
from nefia.config.files.sets import FileSet
from nefia.config.service_files import File

RECORD = "validated"
"""It has one fingerprint a line, the newest last. The name is the format's version."""
MAX_REMEMBERED = 2000
"""That is twenty versions of each of the most services."""


def fingerprint(files: FileSet, sets: Sequence[FileSet], extra: Mapping[Path, File]) -> str:
    """Return a digest of a validator's settings, and of the files that a push shows it.

    Those are the service's own files, and those of the other `sets` and the `extra` files whose
    paths its command, its variables or its directory have.
    """
    mentions = "\n".join([*files.validate, *dict(files.env).values()])
    below = f"{files.directory.removesuffix('/')}/" if files.directory else None

    def is_seen(path: str) -> bool:
        if path in mentions:
            return True
        return below is not None and (path.startswith(below) or below.startswith(f"{path}/"))

    seen = [each for each in sets if each.service == files.service or any(map(is_seen, each.paths))]
    facts = [
        replace(files, entries={}),
        {
            path: replace(entry, content=digest_of_content(entry.content))
            for each in seen
            for path, entry in each.entries.items()
        },
        {str(path): (it.content, it.mode) for path, it in extra.items() if is_seen(str(path))},
    ]
    return sha256(msgspec.msgpack.encode(facts, order="deterministic")).hexdigest()


def known(records: Path) -> list[str]:
    """Return the fingerprints that have passed. Without a record, the validators just run again."""
    with suppress(OSError, ValueError):
        return (records / RECORD).read_text().split()
    return []


def remember(records: Path, passed: str) -> None:
    """Only root may read the record, since guesses at a secret could be tested against it."""
    newest = [*known(records), passed][-MAX_REMEMBERED:]
    with suppress(OSError):
        write_atomically(records / RECORD, "\n".join(newest).encode(), 0o600)

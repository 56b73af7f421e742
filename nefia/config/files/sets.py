"""A service's `files:` as they travel. The fields are part of the formats of pushes and backups."""

from __future__ import annotations

import os
import re
import stat
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

MAX_BYTES = 8 * 1024 * 1024
MAX_ENTRIES = 2000
"""The limits for the files of all services together."""
MODES = {"file": 0o777, "directory": 0o1777, "link": 0o777}
"""The permissions that each kind of entry may have. None is setuid or setgid."""


class Entry(msgspec.Struct, frozen=True):
    """A file, a directory without its content, or a symlink, which is never followed."""

    kind: Literal["file", "directory", "link"]
    content: bytes
    """A file's content, or a link's target."""
    mode: int
    user: str
    group: str
    """The owners are names, since numbers differ between machines."""

    @classmethod
    def link_to(cls, target: Path) -> Entry:
        return cls("link", os.fsencode(target), MODES["link"], "root", "root")


class FileSet(msgspec.Struct, frozen=True):
    """The `files:` of one service, with all that it takes to validate and install them."""

    service: str
    paths: tuple[str, ...]
    """The paths that `files:` names. One that has no entry did not exist, and is left alone."""
    entries: dict[str, Entry]
    """Everything at and below `paths`, by absolute path."""
    parents: dict[str, Entry] = {}
    """The directories above `paths` and above their targets. Only missing ones are created.

    A path that was read from another place is here too, as a link to that place.
    """
    validate: tuple[str, ...] = ()
    env: tuple[tuple[str, str], ...] = ()
    user: str | None = None
    group: str | None = None
    """The service's variables and account, with which `validate` runs."""

    def above(self, path: str) -> list[Entry]:
        """Return the directories that are above one of `paths` at its source."""
        explained = {up for each in self.paths for up in Path(each).parents}
        explained |= {up for each in self.paths for up in self._origin(each).parents}
        # Version 0.3 recorded no links, so any other directory may be above this path's target.
        places = (*self._origin(path).parents, *sorted({*map(Path, self.parents)} - explained))
        known = self.parents | self.entries
        found = (known[str(it)] for it in places if str(it) in known and not self._is_link(str(it)))
        return [it for it in found if it.kind == "directory"]

    def _is_link(self, path: str) -> bool:
        return path in self.parents and self.parents[path].kind == "link"

    def _origin(self, path: str) -> Path:
        return Path(os.fsdecode(self.parents[path].content) if self._is_link(path) else path)

    def is_public(self, path: str) -> bool:
        """Return whether every user may read an entry, also through its directories."""
        known = self.parents | self.entries
        above = [known[str(each)] for each in Path(path).parents if str(each) in known]
        # Those above no path are above the target of a symlink, which may be this path.
        named = {str(each) for one in self.paths for each in Path(one).parents}
        above += [entry for name, entry in self.parents.items() if name not in named]
        return bool(known[path].mode & stat.S_IROTH) and all(d.mode & stat.S_IXOTH for d in above)

    def moved(self, old: str | Path, new: str | Path) -> FileSet:
        """Return the set for a node whose configuration directory is `new` instead of `old`."""
        there = re.compile(r"(?<![\w./-])" + re.escape(f"{Path(old)}/"))
        move = partial(there.sub, lambda _: f"{Path(new)}/")
        # The source's directories stay under their own names, and links lead there.
        named = {str(up) for path in self.paths for up in Path(path).parents}
        origins = {str(up) for path in self.paths for up in self._origin(path).parents}
        parents = {move(path): it for path, it in self.parents.items() if path in named}
        parents |= {p: it for p, it in self.parents.items() if p in origins or p not in named}
        parents |= {move(p): Entry.link_to(self._origin(p)) for p in self.paths if move(p) != p}
        return replace(
            self,
            paths=tuple(map(move, self.paths)),
            entries={move(path): entry for path, entry in self.entries.items()},
            parents=parents,
            validate=tuple(map(move, self.validate)),
            env=tuple((name, move(value)) for name, value in self.env),
        )

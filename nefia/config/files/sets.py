"""A service's `files:`, as they travel from one node (the source) to another node or a backup.

A key with the mode 0644 is still secret if it lies in a directory with the mode 0700. So a set also
describes the directories above its files. If `files:` names /etc/app/tls, which is a symlink to
/srv/tls, then `entries` has the content of /srv/tls under the name /etc/app/tls. `parents` has the
directories /etc, /etc/app and /srv, and the link from /etc/app/tls to /srv/tls.

The fields are part of the formats of pushes and backups.
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nefia.config.files.contents import Content
from nefia.config.schema.service_base import Declared

MAX_BYTES = 128 * 1024 * 1024
MAX_ENTRIES = 20_000
"""The limits for the files of all services together."""
SMALL_BYTES = 8 * 1024 * 1024
SMALL_ENTRIES = 2000
"""Up to these limits of 0.10.0, the contents are held in memory, and travel within the sets."""
MAX_DEPTH = 32
MAX_SYNCED_SINGLY = 100
"""More entries are made durable together. A sync of each of 20,000 would take minutes."""
MODES = {"file": 0o777, "directory": 0o1777, "link": 0o777}
"""The permissions that each kind of entry may have. No entry is setuid or setgid."""
BYTECODE = "__pycache__"
"""Python writes such a directory beside the modules that it imports, so only on the leader. It is
not copied, compared or deleted."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A file, a directory without its content, or a symlink, which is never followed."""

    kind: Literal["file", "directory", "link"]
    content: Content
    """A file's content, or a link's target."""
    mode: int
    user: str
    group: str
    """The owners are names, since numbers differ between machines."""
    is_built_database: bool | UnsetType = UNSET
    """It is an SQLite database that counts as code: see `databases`."""

    @property
    def target(self) -> str:
        return os.fsdecode(bytes(self.content))

    @classmethod
    def link_to(cls, target: Path) -> Entry:
        return cls("link", os.fsencode(target), MODES["link"], "root", "root")


class FileSet(msgspec.Struct, frozen=True):
    """The `files:` of one service, with all that it takes to validate and install them."""

    service: str
    paths: tuple[str, ...]
    """The paths that `files:` names. A path without an entry did not exist at the source, and the
    receiver leaves that path alone."""
    entries: dict[str, Entry]
    """Everything at and below `paths`, by absolute path."""
    parents: dict[str, Entry] = {}
    """The directories above `paths` and above their origins. The receiver creates those it lacks.

    A path's *origin* is the place from which it was really read. If the origin differs from the
    path, as behind a symlink or after `moved`, the path is here too, as a link to its origin.
    """
    validate: tuple[str, ...] = ()
    env: tuple[tuple[str, str], ...] = ()
    user: str | None = None
    group: str | None = None
    """The service's variables and account, with which `validate` runs."""
    directory: str | UnsetType = UNSET
    """The working directory of `validate`, unless that is `/`."""
    declared: Declared | UnsetType = UNSET
    """The data of a command, by which its `validate` is confined."""

    def above(self, path: str) -> list[Entry]:
        """Return the directories that protected one of `paths` at the source, nearest first."""
        names = [str(parent) for parent in self._origin(path).parents]
        names += self._parents_of_unknown_origins()
        known = self.parents | self.entries
        entries = [known[name] for name in names if name in known and not self._is_link(name)]
        return [entry for entry in entries if entry.kind == "directory"]

    def _parents_of_unknown_origins(self) -> list[str]:
        """Return the `parents` that are above no path and above no recorded origin.

        Version 0.3 recorded the directories above a symlink's target, but not the link. Such a
        directory may have protected any of the paths, so it counts for all of them.
        """
        recorded = {str(Path(name)) for name in self.parents}
        return sorted(recorded - self._above_paths() - self._above_origins(), key=Path)

    def _above_paths(self) -> set[str]:
        return _parents_of(Path(path) for path in self.paths)

    def _above_origins(self) -> set[str]:
        return _parents_of(self._origin(path) for path in self.paths)

    def _is_link(self, path: str) -> bool:
        return path in self.parents and self.parents[path].kind == "link"

    def _origin(self, path: str) -> Path:
        """Return the place at the source from which one of `paths` was really read."""
        if self._is_link(path):
            return Path(self.parents[path].target)
        return Path(path)

    def public_entries(self, among: Iterable[str] | None = None) -> set[str]:
        """Return the entries that every user may read, and whose directories all may search.

        A parent that is above none of `paths` is above the target of some symlink. An entry may
        lie behind that symlink, so such a parent has to be open too.
        """
        known = self.parents | self.entries
        above_targets = self.parents.keys() - self._above_paths()
        if not all(self.parents[name].mode & stat.S_IXOTH for name in above_targets):
            return set()

        closed = {name for name, entry in known.items() if not entry.mode & stat.S_IXOTH}
        paths = self.entries if among is None else among
        readable = (path for path in paths if self.entries[path].mode & stat.S_IROTH)
        return {path for path in readable if closed.isdisjoint(_directories_above(path))}

    def without_bytecode(self) -> FileSet:
        """Return the set without the `BYTECODE` that nefia 0.8.0 and earlier have copied."""
        below = tuple(f"{top}/" for top in self.paths)
        entries = {
            name: entry
            for name, entry in self.entries.items()
            if (name.startswith(below) and BYTECODE not in name)  # This is only a quicker test.
            or any(is_copied_with(top, name) for top in self.paths)
        }
        return replace(self, entries=entries)

    def with_contents(self, new: Callable[[str, Content], Content]) -> FileSet:
        """Return the set with another content for each file, given its path and its content."""
        entries = dict(self.entries)
        for path, entry in self.entries.items():
            if entry.kind == "file" and (content := new(path, entry.content)) is not entry.content:
                entries[path] = replace(entry, content=content)
        return replace(self, entries=entries)

    def followed(self, path: str) -> str:
        """Return the entry that `path` leads to, through symlinks among the entries."""
        for _ in self.entries:
            entry = self.entries.get(path)
            if entry is None or entry.kind != "link":
                break
            path = os.path.normpath(os.path.join(os.path.dirname(path), entry.target))
        return path

    def moved(self, old: str | Path, new: str | Path) -> FileSet:
        """Return the set for a node whose configuration directory is `new` instead of `old`."""
        if Path(old) == Path(new):
            return self
        move = _mover(old, new)
        return replace(
            self,
            paths=tuple(map(move, self.paths)),
            entries={move(path): entry for path, entry in self.entries.items()},
            parents=self._moved_parents(old, new),
            validate=tuple(moved_path(word, old, new) for word in self.validate),
            env=tuple((name, moved_path(value, old, new)) for name, value in self.env),
            directory=self.directory and moved_path(self.directory, old, new),
            declared=self.declared and _moved_data(self.declared, old, new),
        )

    def _moved_parents(self, old: str | Path, new: str | Path) -> dict[str, Entry]:
        above_paths = self._above_paths()
        above_origins = self._above_origins()
        parents = {}
        # The receiver may have to create the directories above the new paths.
        for name, entry in self.parents.items():
            if name in above_paths:
                parents[moved_path(name, old, new)] = entry
        # The source's directories still say who may read the files, so they keep their names.
        for name, entry in self.parents.items():
            may_be_above_origin = name in above_origins or name not in above_paths
            if may_be_above_origin:
                parents[name] = entry
        # A link from each new path to its origin lets `above` find the source's directories.
        for path in self.paths:
            new_path = moved_path(path, old, new)
            if new_path != path:
                parents[new_path] = Entry.link_to(self._origin(path))
        return parents


def entries_of(sets: Iterable[FileSet]) -> dict[str, Entry]:
    found: dict[str, Entry] = {}
    for each in sets:
        found |= each.entries
    return found


def differing(old: Mapping[str, Entry], new: Mapping[str, Entry]) -> list[str]:
    """Return the paths that are changed, added or removed. Most of an application stays as it was,
    so all else looks only at these."""
    changed = [path for path, entry in new.items() if old.get(path) != entry]
    return changed + [path for path in old if path not in new]


def contents_of(sets: Iterable[FileSet]) -> dict[str, Content]:
    """Return the content of each regular file by its path."""
    entries = (pair for each in sets for pair in each.entries.items())
    return {path: entry.content for path, entry in entries if entry.kind == "file"}


def is_copied_with(top: str, name: str) -> bool:
    """Return whether the entry `name` belongs to `top`, which is a path of `files:`."""
    return is_within(name, top) and BYTECODE not in name.removeprefix(top).split("/")


def is_within(path: str, top: str) -> bool:
    """Like `Path.is_relative_to` for normal paths. pathlib is too slow for each of many entries."""
    return path == top or path.startswith(top.removesuffix("/") + "/")


def rebased(path: str, top: str, new_top: str) -> str:
    """Return a normal path that `is_within` `top` as if that were `new_top`."""
    rest = path.removeprefix(top).removeprefix("/")
    return f"{new_top.removesuffix('/')}/{rest}" if rest else new_top


def _directories_above(path: str) -> Iterator[str]:
    while (above := os.path.dirname(path)) != path:
        yield above
        path = above


def _parents_of(paths: Iterable[Path]) -> set[str]:
    return {str(parent) for path in paths for parent in path.parents}


def moved_path(text: str, old: str | Path, new: str | Path) -> str:
    """Replace the directory `old` wherever a path in `text` begins with it.

    For /etc/nefia, that changes `--config=/etc/nefia/app.conf`, but not `/srv/etc/nefia/app.conf`.
    """
    return _mover(old, new)(text)


def _moved_data(declared: Declared, old: str | Path, new: str | Path) -> Declared:
    return Declared(
        *(tuple(moved_path(place, old, new) for place in places) for places in declared)
    )


@lru_cache(maxsize=8)
def _mover(old: str | Path, new: str | Path) -> Callable[[str], str]:
    start_of_path = r"(?<![\w./-])"
    prefix = f"{Path(old)}/"
    pattern = re.compile(start_of_path + re.escape(prefix))
    new_prefix = f"{Path(new)}/"
    # In a replacement that is a string, `re` would take a backslash for an escape.
    return lambda text: pattern.sub(lambda _: new_prefix, text) if prefix in text else text

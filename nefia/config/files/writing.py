"""Checks and installs file sets, for `join`, `restore` and the writer of pushes.

An installation first creates everything under hidden names, which is `Staged`, and only then
renames. A push stops the services between these two steps. If a renaming fails, the earlier ones
are undone. After a crash each file is whole, and installing again finishes the rest. Nothing is
written in place, so no hard link leads to another file.
"""

import os
import shutil
import stat
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from nefia.base.errors import Permission
from nefia.base.linux import syncfs
from nefia.config.files import bytecode
from nefia.config.files.changes import (
    Change,
    Tree,
    changes_between,
    changes_of,
    owners_of,
    with_parents,
)
from nefia.config.files.contents import Content
from nefia.config.files.places import (
    REPLACED,
    STAGED,
    failing_as,
    hidden,
    is_hidden,
    is_protected,
    opened,
    resolve,
)
from nefia.config.files.reading import current
from nefia.config.files.scans import scan
from nefia.config.files.sets import MAX_SYNCED_SINGLY, Entry, FileSet, is_within
from nefia.config.files.validator import run_validators
from nefia.config.schema.top_level import Config
from nefia.config.service_files import File


class ReadOnly(Permission):
    """A directory cannot be written by this process."""


def check(
    config: Config,
    sets: Sequence[FileSet],
    extra: Mapping[Path, File] | None = None,
    absent: Collection[str] = (),
    records: Path | None = None,
    deletable: Collection[str] | None = None,
) -> list[Change]:
    """Return the changes that `install` would make. Raises NefiaError if it could not make them, or
    if a validator refuses them.

    The validators also see `extra`: other files that are about to be written. `records` is
    the directory that remembers which files have passed. For `deletable`, see `changes_of`.
    """
    changes = _writable_changes(config, sets, absent, deletable)
    if config.cluster.may_lead and any(each.validate for each in sets):
        run_validators(sets, extra or {}, changes + _shown(extra or {}), records)
    return changes


def install(config: Config, sets: Sequence[FileSet], absent: Collection[str] = ()) -> list[str]:
    """Install all of `sets` and delete the `absent` files, or do nothing. Raises NefiaError.

    Return the changed paths.
    """
    changed = Staged(config, sets, _writable_changes(config, sets, absent)).swap()
    if config.cluster.may_lead:
        bytecode.compile_installed(config.services, sets)
    return changed


class Staged:
    """Changes whose new entries are written under hidden names. `swap` or `discard` must follow.

    `changes` are what `check` has returned for these sets. Raises NefiaError.
    """

    def __init__(self, config: Config, sets: Sequence[FileSet], changes: Sequence[Change]) -> None:
        self._changes = changes
        self._directories = {Path(change.path).parent for change in changes}
        self._replacements = [change for change in changes if not change.keeps_content]
        count = sum(change.new.count() if change.new else 1 for change in self._replacements)
        self._syncs = count <= MAX_SYNCED_SINGLY
        # A directory's new mode may be all that protects a key which is staged in it. But the old
        # version may still need the old mode, so such entries are written only with the swap.
        reowned = tuple(f"{change.path}/" for change in changes if change.keeps_content)
        self._late = [it for it in self._replacements if it.path.startswith(reowned)]
        _tidy(self._directories | (_untidy(sets) if config.cluster.may_lead else set()))
        with ExitStack() as undo:
            undo.callback(self.discard)
            self._write([it for it in self._replacements if not it.path.startswith(reowned)])
            undo.pop_all()

    def _write(self, changes: Sequence[Change]) -> None:
        for change in changes:
            with failing_as(change.path, "written"):
                _stage(change, syncs=self._syncs)
        if not self._syncs:
            _sync_file_systems(changes)

    def swap(self) -> list[str]:
        """Make all changes or none, and return the changed paths. Raises NefiaError."""
        try:
            with ExitStack() as undo:
                for change in self._changes:
                    if change.old and change.new and change.keeps_content:
                        with failing_as(change.path, "replaced"):
                            old = Tree(change.old, *owners_of(change.path, change.old))
                            undo.callback(_own, Path(change.path), old)
                            _own(Path(change.path), change.new)
                undo.callback(self.discard)
                self._write(self._late)
                bytecode.drop(change.path for change in self._replacements)
                for change in self._replacements:
                    with failing_as(change.path, "replaced"):
                        _swap(change, undo, syncs=self._syncs)
                if not self._syncs:
                    _sync_file_systems(self._replacements)
                undo.pop_all()
        except OSError as error:  # Only the undoing raises this.
            raise Permission(
                f"the services' files are half installed: {error.strerror}",
                changed=True,
                hint="repair the disk, and install them again",
            ) from None
        finally:
            self.discard()
        return [change.path for change in self._changes]

    def discard(self) -> None:
        _tidy(self._directories)


def overwritten(config: Config, sets: Sequence[FileSet]) -> dict[str, Content]:
    """Return the contents of the files that `install` would replace or delete, by path."""
    return {
        path: entry.content
        for old, new in zip(current(config, sets), sets, strict=True)
        for path, entry in old.entries.items()
        if entry.kind == "file"
        and any(is_within(path, each) for each in new.paths if each in new.entries)
        and (path not in new.entries or new.entries[path].content != entry.content)
    }


def _writable_changes(
    config: Config,
    sets: Sequence[FileSet],
    absent: Collection[str],
    deletable: Collection[str] | None = None,
) -> list[Change]:
    if not config.cluster.may_lead:
        return []
    changes = changes_of(config, sets, absent, deletable)
    for path in (Path(change.path) for change in changes):
        if not os.access(path.parent, os.W_OK):
            raise ReadOnly(f"{path} cannot be written, since {path.parent} is read-only")
    return changes


def _shown(files: Mapping[Path, File]) -> list[Change]:
    """Return changes that show a validator those of `files` that are not here yet."""
    user = str(os.geteuid())
    group = str(os.getegid())
    new = {}
    for path, file in files.items():
        with suppress(OSError):
            if path.read_bytes() == file.content:
                continue
        entry = Entry("file", file.content, file.mode, user, file.group or group)
        new[os.path.realpath(path)] = entry
    return changes_between({}, with_parents(new, {}))


def _sync_file_systems(changes: Iterable[Change]) -> None:
    synced = set()
    for directory in {os.path.dirname(change.path) for change in changes}:
        with failing_as(directory, "written"), opened(directory) as descriptor:
            device = os.fstat(descriptor).st_dev
            if device not in synced:
                syncfs(descriptor)
                synced.add(device)


def _stage(change: Change, *, syncs: bool) -> None:
    path = Path(change.path)
    if change.new:
        with opened(path.parent) as parent:
            change.new.create(parent, hidden(path, STAGED), syncs=syncs)


def _swap(change: Change, undo: ExitStack, *, syncs: bool) -> None:
    """Make one change, and add its reversal to `undo`."""
    path = Path(change.path)
    old = change.old
    new = change.new
    staged = hidden(path, STAGED)
    replaced = hidden(path, REPLACED)
    # Keep the old file by a hard link, so that its name is never missing. That will not do where
    # other users can write, because `reading` refuses a file with a second link there.
    if old and new and old.kind == new.entry.kind and is_protected(path):
        with opened(path.parent) as parent:
            os.link(
                path.name, replaced, src_dir_fd=parent, dst_dir_fd=parent, follow_symlinks=False
            )
        _rename(path.parent, staged, path.name, undo, back=(replaced, path.name), syncs=syncs)
        return
    if old:
        _rename(path.parent, path.name, replaced, undo, back=(replaced, path.name), syncs=syncs)
    if new:
        _rename(path.parent, staged, path.name, undo, back=(path.name, staged), syncs=syncs)


def _own(directory: Path, tree: Tree) -> None:
    with opened(directory) as descriptor:
        tree.own(descriptor)


def _rename(
    directory: Path,
    source: str,
    target: str,
    undo: ExitStack | None,
    back: tuple[str, str],
    *,
    syncs: bool = True,
) -> None:
    """Rename an entry. `back` is the renaming that reverses it."""
    with opened(directory) as parent:
        os.rename(source, target, src_dir_fd=parent, dst_dir_fd=parent)
        if undo is not None:
            undo.callback(_rename, directory, *back, None, back)
        if syncs:
            os.fsync(parent)


def _untidy(sets: Sequence[FileSet]) -> set[Path]:
    """Return the directories in which a crash may have left hidden names."""
    found: set[Path] = set()
    for path in (path for each in sets for path in each.paths):
        with suppress(Permission, OSError):
            real = resolve(path)
            found.add(real.parent)
            found.update(map(Path, scan(str(real)).untidy))
    return found


def _tidy(directories: Iterable[Path]) -> None:
    """Delete what has a hidden name. If that fails, it is ignored like any such name."""
    for directory in directories:
        with suppress(OSError), opened(directory) as parent:
            for name in filter(is_hidden, os.listdir(parent)):
                if stat.S_ISDIR(os.lstat(name, dir_fd=parent).st_mode):
                    shutil.rmtree(name, dir_fd=parent)
                else:
                    os.unlink(name, dir_fd=parent)

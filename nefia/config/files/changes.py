"""Works out what file sets would change on this machine, and creates the new entries."""

import grp
import os
import pwd
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from nefia.base import acl
from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config.files import databases
from nefia.config.files.contents import pieces_of
from nefia.config.files.places import failing_as, normal, opened, real_path
from nefia.config.files.reading import directories_above, narrowed
from nefia.config.files.sets import MODES, Entry, FileSet, is_copied_with, is_within, rebased
from nefia.config.files.trees import Reader
from nefia.config.schema.top_level import Config
from nefia.config.service_files import require_no_keys


class Tree(msgspec.Struct, frozen=True):
    """An entry with this machine's numbers for its owners, and with what is below it."""

    entry: Entry
    uid: int
    gid: int
    children: dict[str, Tree] = {}

    def count(self) -> int:
        return 1 + sum(child.count() for child in self.children.values())

    def create(self, parent: int, name: str, *, syncs: bool) -> None:
        """Create the tree. Each entry is private until it has its owners and its mode."""
        if self.entry.kind == "link":
            os.symlink(self.entry.target, name, dir_fd=parent)
            # By now the name may be a hard link to another file, so the link is opened first.
            _chown_link(parent, name, self.uid, self.gid)
        elif self.entry.kind == "directory":
            os.mkdir(name, 0o700, dir_fd=parent)
            with opened(name, parent) as directory:
                for child_name, child in self.children.items():
                    child.create(directory, child_name, syncs=syncs)
                self.own(directory, syncs=syncs)
        else:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with open(os.open(name, flags, 0o600, dir_fd=parent), "wb") as file:
                file.writelines(pieces_of(self.entry.content))
                file.flush()
                databases.mark(file.fileno(), self.entry)
                self.own(file.fileno(), syncs=syncs)

    def own(self, descriptor: int, *, syncs: bool = True) -> None:
        """Give an open file or directory the entry's owners and mode."""
        os.fchown(descriptor, self.uid, self.gid)
        acl.set_mode(descriptor, self.entry.mode & MODES[self.entry.kind])
        if syncs:
            os.fsync(descriptor)


def _chown_link(parent: int, name: str, uid: int, gid: int) -> None:
    link = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
    try:
        os.readlink("", dir_fd=link)  # It fails for anything but a symlink.
        os.chown(f"/proc/self/fd/{link}", uid, gid)
    finally:
        os.close(link)


class Change(msgspec.Struct, frozen=True):
    """What happens to one name in a directory that stays."""

    path: str
    """The real path."""
    old: Entry | None
    new: Tree | None

    @property
    def keeps_content(self) -> bool:
        """A directory stays a directory, and only its owners or its mode change."""
        if self.old is None or self.new is None:
            return False
        return self.old.kind == "directory" and self.new.entry.kind == "directory"


def changes_of(
    config: Config,
    sets: Sequence[FileSet],
    absent: Iterable[str],
    deletable: Collection[str] | None = None,
) -> list[Change]:
    """Return the changes that give this machine `sets`, from the top down. Raises NefiaError.

    The files at the `absent` paths are deleted. The caller must have refused data: see `data_in`.
    If it names the `deletable` files of the listed directories, any others that the sets lack stay.
    """
    old: dict[str, Entry] = {}
    new: dict[str, Entry] = {}
    parents: dict[str, Entry] = {}
    doomed: set[str] = set()
    reader = Reader()
    for each in narrowed(sets):
        require_no_keys(config, {path: it.content for path, it in each.entries.items()})
        for path in each.paths:
            if path not in each.entries:
                continue
            with failing_as(path, "read"):
                real = real_path(config, normal(path))
                old |= reader.tree(str(real), real)
                parents |= {str(up): it for up, it in directories_above(each).items()}
            new |= _below(each, path, real, old)
            doomed |= {
                rebased(it, path, str(real)) for it in deletable or () if is_within(it, path)
            }
            was = old.get(str(real))
            kind = new[str(real)].kind
            if was and was.kind != kind:
                raise InvalidConfiguration(
                    f"{path} is a {was.kind} here, and a {kind} at its source",
                    hint=f"give it a {was.kind} as its source, or else move it away",
                )
    if deletable is not None:
        unnamed = [path for path in old.keys() - new.keys() - doomed if old[path].kind == "file"]
        new |= spared(unnamed, old, new)
    for path in absent:
        with failing_as(path, "read"):
            # Of a symlink, only the link goes.
            real = real_path(config, normal(os.path.dirname(path))) / os.path.basename(path)
            if not real.is_dir():
                old |= reader.tree(str(real), real)
    return changes_between(old, with_parents(new, parents))


def spared(
    files: Iterable[str], old: Mapping[str, Entry], new: Mapping[str, Entry]
) -> dict[str, Entry]:
    """Return the entries of `old` that `new` needs in order to keep these files.

    A file is left out if `new` has something else in the place of a directory above it.
    """
    found: dict[str, Entry] = {}
    for path in files:
        needed = {}
        while path in old and path not in new:
            needed[path] = old[path]
            path = os.path.dirname(path)
        if path in new and new[path].kind == "directory":
            found |= reversed(needed.items())
    return found


def _below(files: FileSet, path: str, real: Path, here: Container[str]) -> dict[str, Entry]:
    """Return the entries at and below one path of a set, by their real paths.

    A name that is `here` already is known to be normal, as nearly all names of a deployment are.
    """
    top = str(real)
    found = {}
    for name, entry in files.entries.items():
        if is_copied_with(path, name if name in here else normal(name)):
            if not _is_valid(files, name, is_top=name == path):
                raise InvalidConfiguration(f"the services' files have an invalid entry for {name}")
            found[name if path == top else rebased(name, path, top)] = entry
    return found


def _is_valid(files: FileSet, name: str, *, is_top: bool) -> bool:
    """A set comes from another node. It must bring no setuid file, and write through no symlink."""
    entry = files.entries[name]
    if entry.mode & ~MODES[entry.kind]:
        return False
    if is_top:
        return entry.kind != "link"
    parent = files.entries.get(name.rpartition("/")[0])
    return parent is not None and parent.kind == "directory"


def with_parents(new: Mapping[str, Entry], known: Mapping[str, Entry]) -> dict[str, Entry]:
    """Add the missing directories above `new`. A directory that is not `known` is open to all."""
    open_to_all = Entry("directory", b"", 0o755, str(os.geteuid()), str(os.getegid()))
    tops = [path for path in new if path.rpartition("/")[0] not in new]
    above = {str(parent) for top in tops for parent in Path(top).parents}
    missing = {path: known.get(path, open_to_all) for path in above if not os.path.lexists(path)}
    return missing | dict(new)


def changes_between(old: Mapping[str, Entry], new: Mapping[str, Entry]) -> list[Change]:
    """Return the changes from `old` to `new`. Raises Permission for an owner that is missing."""
    changes: list[Change] = []
    # What lies below a replaced path is no change of its own, but a part of that path's new tree.
    replaced: dict[str, Tree | None] = {}
    # Plain text puts each parent first. A sort by components would stall the heartbeats.
    for path in sorted(old.keys() | new.keys()):
        parent, _, name = path.rpartition("/")
        if parent not in replaced and old.get(path) == new.get(path):
            continue
        tree = Tree(new[path], *owners_of(path, new[path])) if path in new else None
        if parent in replaced:
            replaced[path] = tree
            if tree and (above := replaced[parent]):
                above.children[name] = tree
        else:
            changes.append(Change(path, old.get(path), tree))
            if not changes[-1].keeps_content:
                replaced[path] = tree
    return changes


def owners_of(path: str, entry: Entry) -> tuple[int, int]:
    """Return this machine's numbers for the owners of an entry. Raises Permission."""
    try:
        uid = int(entry.user) if entry.user.isdecimal() else pwd.getpwnam(entry.user).pw_uid
    except KeyError, ValueError:
        raise _missing_owner(path, "user", entry.user) from None
    try:
        gid = int(entry.group) if entry.group.isdecimal() else grp.getgrnam(entry.group).gr_gid
    except KeyError, ValueError:
        raise _missing_owner(path, "group", entry.group) from None
    if not _may_chown_to(uid, gid):
        raise Permission(
            f"only root can give {path} to {entry.user}:{entry.group}", hint="run nefia as root"
        )
    return uid, gid


def _missing_owner(path: str, kind: str, name: str) -> Permission:
    return Permission(
        f'{path} belongs to the {kind} "{name}", which this machine lacks',
        hint=f"install the service's package, or create the {kind}",
    )


def _may_chown_to(uid: int, gid: int) -> bool:
    if os.geteuid() == 0:
        return True
    return uid == os.geteuid() and gid in (os.getegid(), *os.getgroups())

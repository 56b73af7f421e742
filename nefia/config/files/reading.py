"""Reads the `files:` of the services. The daemon's sandbox allows that, so no writer is needed."""

import os
import shlex
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from nefia.base import acl
from nefia.base.errors import InvalidConfiguration, NefiaError, Permission, TooLarge
from nefia.base.text import format_size, printable
from nefia.config.confinement import may_be_confined
from nefia.config.environment import with_usable_env_file
from nefia.config.files.contents import Content, OnDisk, described, read_pieces
from nefia.config.files.data import JOURNALS, DataRules, data_in
from nefia.config.files.databases import recognized
from nefia.config.files.named import with_named_files
from nefia.config.files.places import (
    READING,
    cannot_be,
    failing_as,
    group_name,
    is_copyable_name,
    is_hidden,
    is_protected,
    normal,
    opened,
    real_path,
    resolve,
    user_name,
)
from nefia.config.files.readers import as_copied, effective
from nefia.config.files.sets import (
    BYTECODE,
    MAX_BYTES,
    MAX_DEPTH,
    MAX_ENTRIES,
    MODES,
    SMALL_BYTES,
    Entry,
    FileSet,
    is_within,
    rebased,
)
from nefia.config.files.stamps import (
    briefly,
    described_once,
    one_look,
    remembered,
    stamp_of_entry,
    stamp_of_trees,
)
from nefia.config.schema.service_base import HIDDEN_FROM_DAEMON, ServiceBase
from nefia.config.schema.systemd import DROP_IN_NAME
from nefia.config.schema.top_level import Config
from nefia.config.service_files import require_no_keys

PAGE_BYTES = 4096


def collect(config: Config, *, missing_ok: bool = False) -> tuple[FileSet, ...]:
    """Return the files of the services, for another node or a backup. Raises NefiaError."""
    if not config.cluster.may_lead:
        return ()
    services = [with_named_files(each, config) for each in config.services if each.all_files]
    sets = current(config, map(_empty_set, services))
    for service, each in zip(services, sets, strict=True):
        for path in each.paths:
            is_optional = path in service.optional_files and path not in service.files
            if path not in each.entries and not (missing_ok or is_optional):
                raise _missing(each.service, path)
        for path, entry in each.entries.items():
            _require_named_owners(path, entry)
    return sets


def _empty_set(service: ServiceBase) -> FileSet:
    user, group = service.account
    is_validated_command = bool(service.validate) and may_be_confined(service)
    return FileSet(
        service=service.name,
        paths=service.all_files,
        entries={},
        validate=service.validate,
        env=with_usable_env_file(service).env if service.validate else service.env,
        user=user,
        group=group,
        directory=(is_validated_command and service.directory_for("validate")) or UNSET,
        declared=service.declared if is_validated_command else UNSET,
    )


def _require_named_owners(path: str, entry: Entry) -> None:
    for owner in (entry.user, entry.group):
        if owner.isdigit():
            raise InvalidConfiguration(
                f"{path} belongs to the id {owner}, which has no name on this machine",
                hint="owners are copied by name, so create the account or chown the file",
            )


def current(config: Config, sets: Iterable[FileSet]) -> tuple[FileSet, ...]:
    """Return the same sets with what this node has at their paths. Raises NefiaError."""
    reader = Reader()
    found = []
    for each in sets:
        entries: dict[str, Entry] = {}
        parents: dict[str, Entry] = {}
        links: dict[str, Entry] = {}
        for path in each.paths:
            with failing_as(path, "read"):
                real = real_path(config, path)
                if tree := reader.tree(path, real):
                    entries |= tree
                    above = (*Path(path).parents[:-1], *real.parents[:-1])
                    parents |= {str(up): reader.parent(up) for up in above}
                    if real != Path(path):
                        links[path] = Entry.link_to(real)
        require_no_keys(config, {path: it.content for path, it in entries.items()})
        found.append(replace(each, entries=entries, parents=parents | links))
    return tuple(found)


def narrowed(sets: Sequence[FileSet]) -> tuple[FileSet, ...]:
    """Return the sets so that no more users can read them here than at their source.

    Only the *tops* change, which are the paths that `files:` names. A top that is a directory
    protects all that is below it. Raises NefiaError.
    """
    tops = []
    created_if_missing: dict[Path, Entry] = {}
    for each in sets:
        present = [path for path in each.paths if path in each.entries]
        for path in present:
            with failing_as(path, "read"):
                tops.append((resolve(normal(path)), path, each))
        if present:
            with failing_as(present[0], "read"):
                created_if_missing |= directories_above(each)
    above_tops = {parent for real, _, _ in tops for parent in real.parents}

    reader = Reader()
    installed: dict[Path, Entry] = {}

    def future_directories_above(real: Path) -> Iterator[Entry]:
        for parent in real.parents[:-1]:
            if parent in installed:
                yield installed[parent]
            elif parent.exists():
                yield reader.parent(parent)
            elif parent in created_if_missing:
                yield created_if_missing[parent]

    copies: dict[str, Entry] = {}
    at_source: dict[tuple[int, str, str], list[Entry]] = {}
    # One top may lie within another. The outer top comes first, since it brings its directories.
    for real, path, each in sorted(tops, key=itemgetter(0)):
        with failing_as(path, "read"):
            here = list(future_directories_above(real))
        # A hundred files of one directory have the same directories above them, unless by a link.
        place = id(each), os.path.dirname(path), path if path in each.parents else ""
        if place not in at_source:
            at_source[place] = each.above(path)
        copies[path] = as_copied(each.entries[path], at_source[place], here)
        if real in above_tops:
            installed.update(directories_within(each, path, real))
        installed[real] = copies[path]
    return tuple(
        replace(
            each,
            entries=each.entries | {it: copies[it] for it in copies.keys() & each.entries.keys()},
        )
        for each in sets
    )


def directories_within(files: FileSet, path: str, real: Path) -> dict[Path, Entry]:
    """Return a set's directories at and below `path`, which is `real` here, by their real paths."""
    return {
        Path(rebased(name, path, str(real))): entry
        for name, entry in files.entries.items()
        if entry.kind == "directory" and is_within(name, path)
    }


def directories_above(files: FileSet) -> dict[Path, Entry]:
    """Return a set's `parents` by their real paths here. Raises NefiaError and OSError."""
    found = files.parents.items()
    return {resolve(normal(name)): it for name, it in found if it.kind == "directory"}


def digests(paths: Sequence[str], services: Iterable[ServiceBase]) -> dict[str, bytes]:
    """Return a digest of the content, owners and modes at each of these paths of `files:`.

    A digest has no salt, so it must not leave the node. If a file cannot be copied, the error's
    message takes the place of its content. The data of the `services` does not count, since it is
    meant to differ.

    The key is the path with a final slash, as in 0.9.0, since members compare by key.
    """
    return digests_under(DataRules.of(services), paths) if paths else {}


def digests_under(rules: DataRules, paths: Sequence[str]) -> dict[str, bytes]:
    """Return `digests`, for a caller that asks about many services under the same rules."""
    with one_look():
        return dict(remembered(paths, _digests, tuple(paths), rules)) if paths else {}


def _digests(paths: Sequence[str], rules: DataRules) -> dict[str, bytes]:
    data = {each.path for each in data_in([FileSet("", tuple(paths), {})], rules)}
    data |= {path + ending for path in data for ending in JOURNALS}
    found = {}
    for path in paths:
        reader = Reader(left_out=data, is_lenient=True)  # No digest depends on another path.
        compared: dict[str, Entry] | str
        try:
            with failing_as(path, "read"):
                real = resolve(path)
                if tree := reader.tree("/", real):  # A copy that was made stricter is no drift.
                    tree["/"] = effective(tree["/"], map(reader.parent, real.parents[:-1]))
            compared = {name: _without_place(entry) for name, entry in tree.items()}
        except NefiaError as error:
            compared = error.message
        found[f"{path}/"] = sha256(msgspec.msgpack.encode(compared)).digest()
    return found


def _without_place(entry: Entry) -> Entry:
    if isinstance(entry.content, OnDisk):
        return replace(entry, content=described(entry.content))
    return entry


def _missing(service: str, path: str) -> InvalidConfiguration:
    hint = "create it, or take it out of files:"
    for place in filter(Path(path).is_relative_to, HIDDEN_FROM_DAEMON):
        hint += f". If it exists, the sandbox of nefia.service hides {place}; keep it elsewhere"
    return InvalidConfiguration(f"{path}, which files: of {service} names, is missing", hint=hint)


class _Scan(NamedTuple):
    entries: dict[str, Entry]
    bytes_left: int
    entries_left: int


class Reader:
    """Reads trees, up to the limits for all of them together.

    It holds the first `SMALL_BYTES` in memory, and only describes the other files.

    Below a tree's top, it skips the real paths in `left_out`. If it `is_lenient`, a file that
    cannot be copied has the cause as its content.
    """

    def __init__(self, *, left_out: Collection[str] = (), is_lenient: bool = False) -> None:
        self._left_out = left_out
        self._is_lenient = is_lenient
        self._bytes_left = MAX_BYTES
        self._entries_left = MAX_ENTRIES
        self._user = cache(user_name)
        self._group = cache(group_name)

    def tree(self, path: str, real: Path) -> dict[str, Entry]:
        """Return all at and below `real`, named as if it were at `path`. It is empty if missing.

        Raises NefiaError and OSError.
        """
        top = str(Path(path))
        with suppress(FileNotFoundError), opened(real.parent) as parent:
            is_directory = stat.S_ISDIR(os.lstat(real.name, dir_fd=parent).st_mode)
            if is_directory and not (self._left_out or self._is_lenient):
                found = self._scan_once(parent, str(real))
            else:
                found = self._scan(parent, str(real)).entries
            if top == str(real):
                return found
            return {rebased(each, str(real), top): entry for each, entry in found.items()}
        return {}

    def _scan_once(self, parent: int, real: str) -> dict[str, Entry]:
        """Read a directory only if it has changed since an earlier step of the push has read it."""
        stamp = stamp_of_trees([real])
        with_room = None if stamp is None else (stamp, self._bytes_left, self._entries_left)
        scan = briefly(("tree", real), with_room, partial(self._scan, parent, real))
        self._bytes_left = scan.bytes_left
        self._entries_left = scan.entries_left
        return dict(scan.entries)

    def _scan(self, parent: int, real: str) -> _Scan:
        entries: dict[str, Entry] = {}
        self._walk(parent, real, 0, entries)
        return _Scan(entries, self._bytes_left, self._entries_left)

    def parent(self, path: Path) -> Entry:
        return self._entry(path.stat(), b"", path)

    def _walk(self, parent: int, real: str, depth: int, entries: dict[str, Entry]) -> None:
        """Add `real` and all below it to the `entries`.

        This runs for each of 20,000 files, so it does without pathlib and context managers.
        """
        name = real.rpartition("/")[2]
        if depth and real in self._left_out:
            return
        if not is_copyable_name(name):
            raise InvalidConfiguration(
                f"{printable(ascii(real))} has a name that is not text in one line",
                hint="rename it",
            )
        self._entries_left -= 1
        if self._entries_left < 0 or depth > MAX_DEPTH:
            raise _too_large(real, f"{MAX_ENTRIES:,} entries or {MAX_DEPTH} levels")
        try:
            found = os.lstat(name, dir_fd=parent)
            if stat.S_ISLNK(found.st_mode):
                entries[real] = self._entry(found, os.readlink(os.fsencode(name), dir_fd=parent))
            elif stat.S_ISDIR(found.st_mode):
                self._directory(parent, real, depth, entries)
            else:
                entries[real] = self._file_or_cause(parent, real, found)
        except OSError as error:
            raise cannot_be(real, "read", error) from None

    def _directory(self, parent: int, real: str, depth: int, entries: dict[str, Entry]) -> None:
        with opened(real.rpartition("/")[2], parent) as directory:
            entries[real] = self._entry(os.fstat(directory), b"", directory)
            for inner in sorted(os.listdir(directory)):
                # A unit's start gate is written by each node for itself.
                if inner not in (DROP_IN_NAME, BYTECODE) and not is_hidden(inner):
                    self._walk(directory, f"{real}/{inner}", depth + 1, entries)

    def _file_or_cause(self, parent: int, real: str, found: os.stat_result) -> Entry:
        try:
            _require_ordinary(real, found)  # Opening a device can have effects.
            return self._file(parent, real, found)
        except (InvalidConfiguration, Permission) as error:
            if not self._is_lenient:
                raise
            return self._entry(found, error.message.encode())

    def _file(self, parent: int, real: str, found: os.stat_result) -> Entry:
        if found.st_size > self._bytes_left:
            raise _too_large(real, format_size(MAX_BYTES))
        is_held = MAX_BYTES - self._bytes_left + found.st_size <= SMALL_BYTES
        read = partial(self._read, parent, real, is_held=is_held)
        if is_held:
            entry = briefly(("file", real), stamp_of_entry(found), read)
        else:
            entry = described_once(real, found, read)
        user = self._user(found.st_uid)
        group = self._group(found.st_gid)
        if entry.user != user or entry.group != group:  # An account was renamed since.
            entry = replace(entry, user=user, group=group)
        self._bytes_left -= len(entry.content)
        if self._bytes_left < 0:
            raise _too_large(real, format_size(MAX_BYTES))
        return entry

    def _read(self, parent: int, real: str, *, is_held: bool) -> Entry:
        descriptor = os.open(real.rpartition("/")[2], READING, dir_fd=parent)
        try:
            found = os.fstat(descriptor)
            _require_ordinary(real, found)
            # `read` allocates all that it is asked for, and few files are larger than they say.
            pieces = read_pieces(descriptor, self._bytes_left + 1, max(found.st_size, PAGE_BYTES))
            content = b"".join(pieces) if is_held else OnDisk.of(pieces, real)
            return recognized(self._entry(found, content, descriptor), found)
        finally:
            os.close(descriptor)

    def _entry(
        self, found: os.stat_result, content: Content, file: Path | int | None = None
    ) -> Entry:
        mode = found.st_mode if file is None else acl.narrowed(found.st_mode, file)
        owners = self._user(found.st_uid), self._group(found.st_gid)
        if stat.S_ISDIR(found.st_mode):
            return Entry("directory", content, mode & MODES["directory"], *owners)
        is_link = stat.S_ISLNK(found.st_mode)
        return Entry("link" if is_link else "file", content, mode & MODES["file"], *owners)


def _require_ordinary(real: str, found: os.stat_result) -> None:
    if not stat.S_ISREG(found.st_mode):
        raise InvalidConfiguration(
            f"{real} is a socket, a pipe or a device, which cannot be copied",
            hint="move it away, or name the other files one by one",
        )
    if found.st_mode & (stat.S_ISUID | stat.S_ISGID):
        raise InvalidConfiguration(
            f"{real} is setuid or setgid, which nefia never copies",
            hint=f"chmod ug-s {shlex.quote(real)}",
        )
    if found.st_nlink > 1 and not is_protected(Path(real)):
        raise Permission(
            f"{real} is a hard link, which another user may have made to expose any file",
            hint="replace it by a copy",
        )


def _too_large(real: str, limit: str) -> TooLarge:
    return TooLarge(
        f"with {real}, the files: of the services have more than {limit}",
        hint="build an image of a larger application, and run it with kind: compose "
        "(docs/guides/compose.md)",
    )

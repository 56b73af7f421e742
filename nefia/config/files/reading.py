"""Reads the `files:` of the services. The daemon's sandbox allows that, so no writer is needed."""

import os
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from operator import itemgetter
from pathlib import Path

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.config.confinement import may_be_confined
from nefia.config.environment import with_usable_env_file
from nefia.config.files.contents import OnDisk, described
from nefia.config.files.data import JOURNALS, DataRules, data_in
from nefia.config.files.named import with_named_files
from nefia.config.files.places import failing_as, normal, real_path, resolve
from nefia.config.files.readers import as_copied, effective
from nefia.config.files.scans import one_look
from nefia.config.files.sets import Entry, FileSet, is_within, rebased
from nefia.config.files.stamps import remembered
from nefia.config.files.trees import Reader, held
from nefia.config.schema.service_base import HIDDEN_FROM_DAEMON, ServiceBase
from nefia.config.schema.top_level import Config
from nefia.config.service_files import require_no_keys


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
    return with_held_contents(found) if reader.has_read_little else tuple(found)


def with_held_contents(sets: Sequence[FileSet]) -> tuple[FileSet, ...]:
    """Return the sets with their first megabytes in memory, where no edit reaches them."""
    trees = held(*(each.entries for each in sets))
    return tuple(replace(each, entries=tree) for each, tree in zip(sets, trees, strict=True))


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
        # Each has its own limits, so that no digest depends on another path.
        reader = Reader(left_out=frozenset(data), is_lenient=True)
        compared: dict[str, Entry] | str
        try:
            with failing_as(path, "read"):
                real = resolve(path)
                if tree := reader.tree("/", real):  # A copy that was made stricter is no drift.
                    tree["/"] = effective(tree["/"], map(reader.parent, real.parents[:-1]))
            [tree] = held(tree)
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

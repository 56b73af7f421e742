"""Tells a service's data from its `files:`. A push mirrors those, and must never mirror data.

Three things count as data:

* an SQLite database, with its journals, unless it is a part of a build (`databases`);
* a path in `data`, `shared_data` or `accept_local_data`;
* a directory that the `user` of a command or a hook can write, with all that is below it, unless
  Landlock keeps that command out. A unit's User= does not count: a package often gives its user the
  configuration, as Debian does with /etc/kea.

`files:` never hold data. While they do, on a machine or in a version, nothing is installed.
"""

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from itertools import chain, islice
from typing import Any, NamedTuple

from attrs import asdict, field, frozen

from nefia.api.remarks.files import DataInFiles
from nefia.base import acl
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.config.compared import real_paths
from nefia.config.confinement import is_section_confined
from nefia.config.files.databases import holds_data, is_data
from nefia.config.files.named import with_named_files
from nefia.config.files.places import group_name, opened, resolve, user_name
from nefia.config.files.scans import Status, one_look, scan
from nefia.config.files.sets import FileSet, is_within, rebased
from nefia.config.files.stamps import remembered
from nefia.config.schema.data import DATA_KEYS
from nefia.config.schema.service_base import SCRATCH, ServiceBase
from nefia.config.schema.top_level import Config

MAX_NAMED = 10
"""The most places that are named for one path of `files:`."""
SMALLEST_PAGE_BYTES = 512
JOURNALS = ("-wal", "-shm", "-journal")
_SCRATCH_PREFIXES = tuple(f"{each}/" for each in SCRATCH)
_EVERYBODY = "other"
_MOVE = "move it elsewhere, or list only the code in files:"


@frozen
class DataRules:
    """What the settings of all services say about the places of their data.

    The users of all services count, since one service often lists the code that others run.
    """

    users: dict[str, frozenset[str]] = field(hash=False)
    """For each user but root, the names under which it gets rights, such as `group:www-data`."""
    confined: frozenset[str]
    """Those users who only run confined commands, and so can write no more than `SCRATCH`."""
    accepted: frozenset[str]
    """The real paths that are declared as data."""
    own_files: frozenset[str]
    """A Compose file or an `env_file` is no data, even in an accepted directory."""

    @classmethod
    def of(cls, services: Iterable[ServiceBase]) -> DataRules:
        listed = [it for it in services if it.account[0] or it.declared.places or it.all_files]
        return cls.of_sections(
            [asdict(each, recurse=False) for each in listed],
            own_files=[path for each in listed for path in with_named_files(each).own_files],
        )

    @classmethod
    def of_sections(
        cls, sections: Iterable[Mapping[str, Any]], own_files: Iterable[str]
    ) -> DataRules:
        """`sections` have the keys of each service. Those of a push are not validated yet."""
        users: dict[str, frozenset[str]] = {}
        unconfined: set[str] = set()
        accepted: list[str] = []
        files: list[str] = []
        for each in sections:
            user, group = each.get("user"), each.get("group")
            if user and (names := frozenset(_names_of(str(user), str(group or "")))):
                users[str(user)] = users.get(str(user), frozenset()) | names
                if not is_section_confined(each):
                    unconfined.add(str(user))
            for declared in map(each.get, DATA_KEYS):
                if isinstance(declared, list | tuple):
                    accepted += map(str, declared)
            if isinstance(listed := each.get("files"), list | tuple):
                files += map(str, listed)
        confined = frozenset(users.keys() - unconfined)
        own = [*own_files]
        return cls(
            users,
            confined,
            real_paths(accepted, beside=[*files, *own]),
            real_paths(own, beside=own),
        )

    def is_declared(self, path: str) -> bool:
        return f"{path}/".startswith(self._declared_prefixes) and path not in self.own_files

    @cached_property
    def _declared_prefixes(self) -> tuple[str, ...]:
        return tuple(each.removesuffix("/") + "/" for each in self.accepted)

    def user_among(self, writers: Collection[str], directory: str) -> str:
        """Return a service's user who can write the directory under one of these names, or ""."""
        for user, names in self.users.items():
            is_kept_out = user in self.confined and not f"{directory}/".startswith(
                _SCRATCH_PREFIXES
            )
            if not (is_kept_out or names.isdisjoint(writers)):
                return user
        return ""


def _names_of(user: str, group: str | None) -> Iterator[str]:
    """Yield nothing for root, which can write everywhere, and for an unknown user."""
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        return
    if account.pw_uid == 0:
        return
    yield _EVERYBODY
    yield f"user:{user}"
    if group:
        yield f"group:{group}"
    for gid in os.getgrouplist(user, account.pw_gid):
        with suppress(KeyError):
            yield f"group:{grp.getgrgid(gid).gr_name}"


class _Seen(NamedTuple):
    """What matters of one entry, on the disk or in a set."""

    path: str
    """Its real path on this machine."""
    is_database: bool = False
    writers: frozenset[str] = frozenset()
    """Who can write it, if it is a directory."""


def data_in(sets: Iterable[FileSet], rules: DataRules) -> list[DataInFiles]:
    """Return the data in the sets, and the data that this machine has at their paths."""
    found: list[DataInFiles] = []
    for each in sets:
        for path in each.paths:
            with suppress(NefiaError, OSError):  # Whoever copies the files reports that.
                top = str(resolve(path))
                # A declared path counts before the service has created it.
                declared = [_Seen(it) for it in sorted(rules.accepted) if is_within(it, top)]
                seen = chain(declared, _in_set(each, path, top), _data_on_disk(top, rules))
                found += islice(_faults(each.service, seen, rules), MAX_NAMED)
    return found


def data_in_files(services: Sequence[ServiceBase]) -> list[DataInFiles]:
    """Return the data among the `files:` on this machine. The daemon asks every few seconds."""
    listed = tuple((each.name, each.all_files) for each in services)
    paths = [path for each in services for path in each.all_files]
    with one_look():
        return list(remembered(paths, _data_at, listed, DataRules.of(services)))


def _data_at(listed: Iterable[tuple[str, tuple[str, ...]]], rules: DataRules) -> list[DataInFiles]:
    return data_in([FileSet(name, paths, {}) for name, paths in listed], rules)


def data_faults(config: Config) -> list[DataInFiles]:
    """Like `data_in_files`, for a node that may be a witness, which has no files."""
    return data_in_files(config.services) if config.cluster.may_lead else []


def refuse(found: Iterable[DataInFiles]) -> None:
    """Raise InvalidConfiguration if there is any."""
    if lines := [*dict.fromkeys(map(str, found))]:
        raise InvalidConfiguration("\n".join(lines))


def _faults(service: str, entries: Iterable[_Seen], rules: DataRules) -> Iterator[DataInFiles]:
    """A directory must precede its entries, for which its fault stands too."""
    named: set[str] = set()
    for each in entries:
        if why := _why_data(each, rules):
            if any(is_within(each.path, it) for it in named):
                continue
            named.add(each.path)
            yield DataInFiles(service, each.path, *why)


def _why_data(seen: _Seen, rules: DataRules) -> tuple[str, str] | None:
    """Return what makes an entry data, and the cure."""
    if seen.is_database:
        cure = f"{_MOVE}. If it is a library's own, delete it here, and deploy it with --file"
        return "is an SQLite database", cure
    if rules.is_declared(seen.path):
        cure = "list only the code in files:. If a project only reads it, mount it with :ro instead"
        return "is declared as data", cure
    if seen.writers and (user := rules.user_among(seen.writers, seen.path)):
        closing = f"chmod -R a-w {shlex.quote(seen.path)}"
        cure = f"if it holds data, {_MOVE}; if it holds only code, run {closing}"
        return f"can be written by the user {user}", cure
    return None


def _in_set(files: FileSet, path: str, top: str) -> Iterator[_Seen]:
    """Yield the entries that may be data. Any other file is data only as a part of those."""
    entries = files.entries.items()
    suspects = (
        name for name, it in entries if it.kind == "directory" or name == path or is_data(it)
    )
    for name in sorted(name for name in suspects if is_within(name, path)):
        entry = files.entries[name]
        real = rebased(name, path, top)
        if entry.kind == "directory":
            yield _Seen(real, writers=frozenset(_writers(entry.mode, entry.user, entry.group)))
        else:
            yield _Seen(real, is_data(entry))


def _data_on_disk(top: str, rules: DataRules) -> Iterator[_Seen]:
    """A single database is looked at each time, since its journal lies outside `top`."""
    yield from remembered([top], _found, top, rules) if os.path.isdir(top) else _found(top, rules)


def _found(top: str, rules: DataRules) -> list[_Seen]:
    """Return the first data at and below `top`. Raises OSError."""
    data: list[_Seen] = []
    while len(data) < MAX_NAMED:
        # A large directory of data can use up a scan's limit, so the next scan leaves it out.
        found = scan(top, frozenset(each.path for each in data))
        more = _data_among(found.statuses, top, rules)
        data += more
        if not (more and found.beyond_limits) or more[0].path == top:
            break
    return data[:MAX_NAMED]


def _data_among(statuses: Mapping[str, Status], top: str, rules: DataRules) -> list[_Seen]:
    owners = cache(lambda uid, gid: (user_name(uid), group_name(gid)))
    data: list[_Seen] = []
    inside_data: tuple[str, ...] = ()
    for path, status in statuses.items():
        if path.startswith(inside_data):
            continue
        with suppress(OSError):  # It has just gone, or reading the files reports the error.
            if stat.S_ISDIR(status.mode):
                seen = _Seen(
                    path, writers=_writers_of(path, owners) if rules.users else frozenset()
                )
            elif _has_whole_pages(status):
                with opened(os.path.dirname(path)) as parent:
                    seen = _Seen(path, holds_data(parent, os.path.basename(path)))
            elif path == top:
                seen = _Seen(path)
            else:
                continue
            if _why_data(seen, rules):
                data.append(seen)
                inside_data += (f"{path}/",)
        if len(data) == MAX_NAMED:
            break
    return data


def _has_whole_pages(status: Status) -> bool:
    """A database has, and few other files. This spares opening each file of an application."""
    return stat.S_ISREG(status.mode) and status.size > 0 and status.size % SMALLEST_PAGE_BYTES == 0


def _writers_of(path: str, owners: Callable[[int, int], tuple[str, str]]) -> frozenset[str]:
    with opened(path) as directory:
        found = os.fstat(directory)
        mode = acl.narrowed(found.st_mode, directory)
        uids, gids = acl.named_writers(directory)
    names = [*_writers(mode, *owners(found.st_uid, found.st_gid))]
    names += [f"user:{user_name(uid)}" for uid in uids]
    names += [f"group:{group_name(gid)}" for gid in gids]
    return frozenset(names)


def _writers(mode: int, user: str, group: str) -> Iterator[str]:
    if mode & stat.S_IWUSR:
        yield f"user:{user}"
    if mode & stat.S_IWGRP:
        yield f"group:{group}"
    if mode & stat.S_IWOTH:
        yield _EVERYBODY

"""Tells a service's data from its `files:`. A push mirrors those, and must never mirror data.

Three things count as data:

* an SQLite database, with its journals;
* a path in `data`, `shared_data` or `accept_local_data`;
* a directory that the `user` of a service can write, with all that is below it. A unit's User= does
  not count: a package often gives its user the configuration, as Debian does with /etc/kea.

Suppose that `files:` names /opt/shop, and that the user can write this very directory, because the
database lies beside the code. It is then *mixed*, and each entry in it is judged by itself: what
the user cannot write is code.
"""

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from attrs import asdict, field, frozen

from nefia.config.files.named import with_named_files
from nefia.config.files.sets import Entry, is_within
from nefia.config.schema.data import DATA_KEYS
from nefia.config.schema.service_base import ServiceBase

SQLITE_HEADER = b"SQLite format 3\0"
_JOURNALS = ("-wal", "-shm", "-journal")
_EVERYBODY = "other"


@frozen
class DataRules:
    """What the settings of all services say about the places of their data.

    The users of all services count, since one service often lists the code that others run.
    """

    users: dict[str, frozenset[str]] = field(hash=False)
    """For each user but root, the names under which it gets rights, such as `group:www-data`."""
    accepted: frozenset[Path]
    """The real paths that are declared as data."""
    own_files: frozenset[Path]
    """A Compose file or an `env_file` is no data, even in an accepted directory."""

    @classmethod
    def of(cls, services: Iterable[ServiceBase]) -> DataRules:
        listed = list(services)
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
        accepted: list[str] = []
        for each in sections:
            user, group = each.get("user"), each.get("group")
            if user and (names := frozenset(_names_of(str(user), str(group or "")))):
                users[str(user)] = users.get(str(user), frozenset()) | names
            for declared in map(each.get, DATA_KEYS):
                if isinstance(declared, list | tuple):
                    accepted += map(str, declared)  # The name of a volume is dropped below.
        return cls(users, _real_paths(accepted), _real_paths(own_files))

    def user_among(self, writers: set[str]) -> str:
        """Return a service's user who has one of these names, or ""."""
        return next((user for user, names in self.users.items() if names & writers), "")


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


def _real_paths(names: Iterable[str]) -> frozenset[Path]:
    return frozenset(Path(os.path.realpath(name)) for name in names if os.path.isabs(name))


class Data(NamedTuple):
    """Why something is data."""

    why: str
    cure: str
    is_certain: bool
    """False if it may as well be code, which merely has the wrong owner or place."""


_MOVE = "move it elsewhere, or list only the code in files:"
DATABASE = Data("is an SQLite database", _MOVE, is_certain=True)
ACCEPTED = Data(
    "is declared as data",
    "list only the code in files:. If a project only reads it, mount it with :ro instead",
    is_certain=True,
)


def _writable(path: Path, user: str) -> Data:
    closing = f"chmod -R a-w {shlex.quote(str(path))}"
    cure = f"if it holds data, {_MOVE}; if it holds only code, run {closing}"
    return Data(f"can be written by the user {user}", cure, is_certain=False)


class DataFinder:
    """Judges the entries of trees, by their real paths. A directory must precede its entries."""

    def __init__(self, rules: DataRules) -> None:
        self.rules = rules
        self.found: dict[Path, Data] = {}
        """The entries that are data, with all that is below them."""
        self.mixed: dict[Path, Data] = {}
        """The paths of `files:` that are mixed directories."""
        self.of_root: list[Path] = []
        """The databases that no service's `user` can write. Beside those, the owners do not tell
        what else the service has stored."""

    def judge(
        self, path: Path, entry: Entry, *, is_top: bool, by_acl: Iterable[str] = ()
    ) -> Data | None:
        """Return why the entry is data. Of a file's content, only the beginning is needed.

        `is_top` says that `files:` names this very path. `by_acl` are the further writers.
        """
        user = self.rules.user_among({*_writers(entry), *by_acl})
        is_directory = entry.kind == "directory"
        if entry.kind == "file" and entry.content.startswith(SQLITE_HEADER):
            self.found[path] = DATABASE
            if not user:
                self.of_root.append(path)
        elif self._is_accepted(path):
            self.found[path] = ACCEPTED._replace(is_certain=not (is_top and is_directory))
        elif not user or self._is_journal(path):
            pass
        elif is_top:
            if is_directory:
                self.mixed[path] = _writable(path, user)
        elif is_directory or path.parent in self.mixed:
            self.found[path] = _writable(path, user)
        return self.at(path)

    def at(self, path: Path) -> Data | None:
        """Return why a path is data, by the entries so far. It need not exist."""
        if self._is_journal(path):
            return DATABASE
        return self.found.get(path)

    def _is_accepted(self, path: Path) -> bool:
        if not self.rules.accepted or path in self.rules.own_files:
            return False
        return any(is_within(str(path), str(top)) for top in self.rules.accepted)

    def _is_journal(self, path: Path) -> bool:
        if not path.name.endswith(_JOURNALS):
            return False
        return self.found.get(Path(str(path).rpartition("-")[0])) is DATABASE


def _writers(entry: Entry) -> Iterator[str]:
    if entry.mode & stat.S_IWUSR:
        yield f"user:{entry.user}"
    if entry.kind == "link":  # The mode of a link means nothing.
        return
    if entry.mode & stat.S_IWGRP:
        yield f"group:{entry.group}"
    if entry.mode & stat.S_IWOTH:
        yield _EVERYBODY

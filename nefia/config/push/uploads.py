"""Keeps a rollback from destroying what a service has stored among its `files:`.

Suppose that a unit runs as `www`, and stores an upload in /srv/shop. A push from that server copies
the upload as a part of version 5. Version 5 fails, and the way back to version 4 would delete the
upload on every server. So a rollback sorts out the files that it would delete:

* A file that `--file` has brought is code, and is deleted.
* Another file is *left* if it belongs to a user other than root as whom an unconfined service runs.
* Any other file is *saved*: it is deleted, after a copy in `.push/deleted/` that nothing prunes.

A file that was left is remembered, and no later push needs `--force` because of it. Such a push
leaves it too, unless it makes a standby equal to a server that lacks the file. Then it is saved.
"""

import os
import pwd
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from attrs import evolve, frozen
from msgspec.structs import replace

from nefia.api.remarks import Remark
from nefia.api.remarks.files import FilesLeft, FilesSaved
from nefia.base.errors import NefiaError
from nefia.base.linux import syncfs
from nefia.base.text import listed
from nefia.config import units
from nefia.config.files.changes import spared
from nefia.config.files.contents import pieces_of
from nefia.config.files.data import DataRules
from nefia.config.files.places import failing_as, opened
from nefia.config.files.sets import Entry, entries_of, is_within
from nefia.config.loader import services_in_text
from nefia.config.push import DIRECTORY
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan
from nefia.config.schema.top_level import Config
from nefia.config.service_files import directory_of
from nefia.tls.keystore import write_file

LEFT = "left.json"
"""The paths of the files that were left. The name is the format's version."""
SAVED = "deleted"
"""It has a directory for each version, with the saved files under their whole paths."""


@frozen
class Uploads:
    """What becomes of the files that one version lacks, and that a service may have stored."""

    left: dict[str, Entry]
    """The files that stay, with the directories that they need."""
    saved: dict[str, Entry]
    known: frozenset[str]
    """Those of them that an earlier rollback has left."""

    @classmethod
    def of(
        cls,
        config: Config,
        history: History,
        plan: PushPlan,
        found: Mapping[str, Entry],
        *,
        is_leader: bool,
    ) -> Uploads:
        """`found` is what this node has at the paths of the plan. Blocks. Raises NefiaError."""
        coming = entries_of(plan.file_sets)
        doomed = {
            path: it for path, it in found.items() if it.kind == "file" and path not in coming
        }
        known = frozenset(_recorded(config)).intersection(doomed)
        if plan.is_rollback:
            unbuilt = _not_built(config, history, doomed)
            users = _unconfined_users(config, plan) if unbuilt else set()
            staying = [path for path in unbuilt if path in known or doomed[path].user in users]
        else:
            unbuilt = sorted(known)
            staying = [path for path in unbuilt if is_leader or _is_within_any(path, plan.built)]
        left = spared(staying, found, coming)
        return cls(left, {path: doomed[path] for path in unbuilt if path not in left}, known)

    @property
    def left_files(self) -> list[str]:
        return [path for path, entry in self.left.items() if entry.kind == "file"]

    def added_to(self, plan: PushPlan) -> PushPlan:
        """Return the plan as it will be on this node, with the files that stay."""
        if not self.left:
            return plan
        sets = []
        for each in plan.file_sets:
            own = {path: it for path, it in self.left.items() if _is_within_any(path, each.paths)}
            sets.append(replace(each, entries=each.entries | own))
        return evolve(plan, file_sets=tuple(sets))

    def warnings(self, config: Config) -> Iterator[str]:
        """Yield the lines for the preview."""
        if names := self.left_files:
            yield f"warning: a service may have stored these files, so they stay: {listed(names)}"
        if self.saved:
            place = directory_of(config) / DIRECTORY / SAVED
            names = [*self.saved]
            yield f"warning: these files are deleted, with a copy in {place}: {listed(names)}"

    def keep(self, config: Config, version: int) -> None:
        """Make the copies and the record durable, before anything is deleted. Raises NefiaError."""
        records = directory_of(config) / DIRECTORY
        with failing_as(records, "written"):
            for path, entry in self.saved.items():
                _save(records / SAVED / str(version), path, entry)
            if self.saved:
                with opened(os.path.realpath(records)) as directory:
                    syncfs(directory)
            if self.left_files != _recorded(config):
                write_file(records / LEFT, msgspec.json.encode(self.left_files), 0o600)


def remarks(config: Config) -> list[Remark]:
    """Return the notices that name the left and the saved files of this node. Blocks."""
    found: list[Remark] = []
    if left := [*filter(os.path.lexists, _recorded(config))]:
        found.append(FilesLeft(listed(left)))
    place = directory_of(config) / DIRECTORY / SAVED
    copies = (os.path.join(above, name) for above, _, names in os.walk(place) for name in names)
    # The first part of each path is the version.
    if saved := sorted("/" + os.path.relpath(it, place).partition("/")[2] for it in copies):
        found.append(FilesSaved(str(place), listed(saved)))
    return found


def _not_built(config: Config, history: History, files: Mapping[str, Entry]) -> list[str]:
    """Return the files that no kept version has got from `--file`, with their present content."""
    rest = dict(files)
    for kept in reversed([each for each in history.entries() if each.is_pushed]):
        if not rest:
            break
        with suppress(NefiaError):  # A version that cannot be read proves nothing.
            if (bundle := history.bundle(kept)).built:
                plan = PushPlan.of(config, bundle)
                for path, entry in entries_of(plan.file_sets).items():
                    is_same = path in rest and rest[path].content == entry.content
                    if is_same and _is_within_any(path, plan.built):
                        del rest[path]
    return [*rest]


def _unconfined_users(config: Config, plan: PushPlan) -> set[str]:
    """Return the users other than root as whom services run, or will, outside any confinement."""
    services = (*config.services, *services_in_text(config, plan.text))
    rules = DataRules.of(services)
    users = rules.users.keys() - rules.confined
    for unit in {unit for each in services for unit in each.units}:
        for user in (shown["User"] for shown in units.show_recent(unit, "User")):
            with suppress(KeyError):
                account = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
                if account.pw_uid != 0:
                    users.add(account.pw_name)
    return users


def _save(directory: Path, path: str, entry: Entry) -> None:
    """Only this user can enter `directory`, so the copy needs neither the owners nor the mode."""
    copy = directory / path.removeprefix("/")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    copy.parent.mkdir(parents=True, exist_ok=True)
    with copy.open("wb") as file:
        file.writelines(pieces_of(entry.content))


def _recorded(config: Config) -> list[str]:
    with suppress(OSError, msgspec.DecodeError):
        record = directory_of(config) / DIRECTORY / LEFT
        return msgspec.json.decode(record.read_bytes(), type=list[str])
    return []


def _is_within_any(path: str, tops: Iterable[str]) -> bool:
    return any(is_within(path, top) for top in tops)

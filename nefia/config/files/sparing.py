"""Keeps the installation of `files:` away from a service's data, which `data` defines.

A new push and a join are refused while there is data among the files, on any machine. But a stored
version may hold data: nefia 0.9.0 has copied it, or the service has written it since. A rollback, a
node that catches up and a restore install such a version through `spare`, which leaves the data on
this machine as it is.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from attrs import Factory, define
from msgspec.structs import replace

from nefia.api.remarks.files import DataInFiles
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.config.files.data import ACCEPTED, DATABASE, DataFinder, DataRules
from nefia.config.files.places import failing_as, normal, resolve
from nefia.config.files.reading import Reader
from nefia.config.files.sets import Entry, FileSet, is_copied_with, rebased
from nefia.config.files.stamps import remembered
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.top_level import Config

MAX_NAMED = 10
"""The most places that are named for one path of `files:`."""


def data_in_files(services: Sequence[ServiceBase]) -> list[DataInFiles]:
    """Return the data among the `files:` on this machine."""
    listed = tuple((each.name, path) for each in services for path in each.all_files)
    paths = [path for _, path in listed]
    return list(remembered(paths, _data_in, listed, DataRules.of(services)))


def _data_in(listed: Iterable[tuple[str, str]], rules: DataRules) -> list[DataInFiles]:
    """`listed` has each path of `files:` after the name of its service."""
    found: list[DataInFiles] = []
    finder = DataFinder(rules)
    for service, path in listed:
        with suppress(NefiaError, OSError):  # Whoever copies the files reports that.
            real = resolve(path)
            try:
                Reader(finder, is_lenient=True).tree(path, real)
            finally:
                found += _faults(service, real, finder)
    return found


def _faults(service: str, top: Path, finder: DataFinder) -> list[DataInFiles]:
    # An accepted path counts before the project has created it.
    found = {path: ACCEPTED for path in sorted(finder.rules.accepted) if top in path.parents}
    found |= {path: data for path, data in finder.found.items() if path.is_relative_to(top)}
    if top in finder.mixed:  # One fault covers its entries, of which most may be code.
        found = {path: data for path, data in found.items() if data.is_certain}
        found[top] = finder.mixed[top]
    named = islice(found.items(), MAX_NAMED)
    return [DataInFiles(service, str(path), data.why, data.cure) for path, data in named]


def data_faults(config: Config) -> list[DataInFiles]:
    """Like `data_in_files`, for a node that may be a witness, which has no files."""
    return data_in_files(config.services) if config.cluster.may_lead else []


def refuse(found: Iterable[DataInFiles]) -> None:
    """Raise InvalidConfiguration if there is any."""
    if lines := [*dict.fromkeys(map(str, found))]:
        raise InvalidConfiguration("\n".join(lines))


@define
class Spared:
    sets: list[FileSet] = Factory(list)
    """The sets to install. A `Reader` with the same rules must tell what they replace."""
    found: list[DataInFiles] = Factory(list)
    """The data on this machine and in the sets."""
    doubts: list[str] = Factory(list)
    """The files that stay although they differ from the sets, and although they may be code."""


def spare(sets: Sequence[FileSet], rules: DataRules, *, adds_data: bool = False) -> Spared:
    """Return the sets so that they overwrite and delete no data here. Raises NefiaError.

    With `adds_data`, they keep their databases and accepted paths wherever this machine has none.
    Otherwise a stale copy would appear in a place from which the operator has moved the data.
    """
    result = Spared()
    here = DataFinder(rules)
    stored = DataFinder(rules)
    for each in sets:
        entries = dict(each.entries)
        for top in sorted(each.paths):  # A database precedes its journals.
            if top not in each.entries:
                continue
            names = [name for name in each.entries if is_copied_with(top, normal(name))]
            with failing_as(top, "read"):
                tree = _Tree(resolve(normal(top)), here, stored, adds_data)
                for name in sorted(names, key=lambda name: name.split("/")):
                    tree.add(Path(rebased(name, top, str(tree.top))), each.entries[name])
                    entries.pop(name, None)
            entries |= {rebased(str(path), str(tree.top), top): it for path, it in tree.result()}
            result.found += _faults(each.service, tree.top, here)
            result.found += _faults(each.service, tree.top, stored)
            result.doubts += map(str, tree.doubts)
        result.sets.append(replace(each, entries=entries))
    return result


class _Tree:
    """Merges the stored entries of one path of `files:` with this machine's, by real paths."""

    def __init__(self, top: Path, here: DataFinder, stored: DataFinder, adds_data: bool) -> None:
        self.top = top
        self.here = here
        self.stored = stored
        self.doubts: list[Path] = []
        self._adds_data = adds_data
        self._old = {Path(name): it for name, it in Reader(self.here).tree(str(top), top).items()}
        self._above_data = {parent for path in self.here.found for parent in path.parents}
        self._new: dict[Path, Entry] = {}
        self._left: set[Path] = set()
        """The stored entries that are left out. Whatever is here at such a path stays."""

    def add(self, path: Path, entry: Entry) -> None:
        """Take the next stored entry. A directory must precede its entries."""
        old = self._old.get(path)
        stored = self.stored.judge(path, entry, is_top=path == self.top)
        is_certain = stored is not None and stored.is_certain
        is_writable = (stored is not None and not is_certain) or path in self.stored.mixed
        if self.here.at(path) or path.parent in self._left:
            self._left.add(path)
            if self._may_be_code(path) and stored is not DATABASE:
                self._note_difference(path, entry)
        elif is_certain and (old or not self._adds_data):
            self._left.add(path)
        elif old and old.kind != entry.kind and (is_writable or path in self._above_data):
            self._left.add(path)  # For example, a link leads to where the data is now.
        elif old and (is_writable or path in self.here.mixed):
            # Other owners would turn code into data, or lock the service out of its data.
            self._new[path] = replace(old, content=entry.content)
        else:
            self._new[path] = entry

    def _may_be_code(self, path: Path) -> bool:
        reasons = [it for it in map(self.here.at, (path, *path.parents)) if it]
        return bool(reasons) and not any(each.is_certain for each in reasons)

    def _note_difference(self, path: Path, entry: Entry) -> None:
        if entry.kind == "directory":
            return
        with suppress(NefiaError, OSError):
            present = Reader().tree(str(path), path).get(str(path))
            if present and present.content == entry.content:
                return
        self.doubts.append(path)

    def result(self) -> Iterator[tuple[Path, Entry]]:
        """Yield the entries to install, among them those of this machine that must stay."""
        databases = (*self.here.of_root, *self.stored.of_root)
        deletes = not any(each.is_relative_to(self.top) for each in databases)
        for path, old in self._old.items():
            parent = self._new.get(path.parent)
            is_replaced = path in self._new or (parent and parent.kind != "directory")
            if is_replaced or (path != self.top and parent is None):
                continue
            if path in self._left or path.parent in self._left:
                self._left.add(path)
                self._new[path] = old
            elif path in self._above_data or not deletes:
                self._new[path] = old
        yield from self._new.items()

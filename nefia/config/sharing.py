"""Works out which services share files or data. It goes by the paths as they are written."""

from collections.abc import Sequence
from functools import cached_property
from pathlib import PurePath

from nefia.config.files.users import files_used_by
from nefia.config.schema.service_base import ServiceBase


class Sharing:
    """Two services share something if one has a path of the other, or a path below that.

    Without `counts_files`, only the directories in their data keys count.
    """

    def __init__(self, services: Sequence[ServiceBase], *, counts_files: bool = True) -> None:
        self._services = services
        self._counts_files = counts_files

    def exists_between(self, name: str, other: str) -> bool:
        if name not in self._paths or other not in self._paths:
            return False
        return self._has_path_within(name, other) or self._has_path_within(other, name)

    def _has_path_within(self, name: str, other: str) -> bool:
        return not self._paths_with_parents[name].isdisjoint(self._paths[other])

    @cached_property
    def _paths(self) -> dict[str, set[PurePath]]:
        """A volume is left out, since each Compose project has its own of the same name."""
        found = {}
        for each in self._services:
            files = files_used_by(each, self._services) if self._counts_files else ()
            paths = map(PurePath, (*files, *each.declared.places))
            found[each.name] = {path for path in paths if path.is_absolute()}
        return found

    @cached_property
    def _paths_with_parents(self) -> dict[str, set[PurePath]]:
        return {
            name: {each for path in paths for each in (path, *path.parents)}
            for name, paths in self._paths.items()
        }

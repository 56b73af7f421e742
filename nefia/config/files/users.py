"""Works out which services use a path of `files:`, since only one of them needs to list it."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from nefia.config.schema.service_base import ServiceBase

_ABSOLUTE_PATH = re.compile(r"""(?<![^\s=:;'"])/[^\s:;'"]+""")
"""Finds a path in `--config=/opt/app/conf`, in `cd /opt/app; ./run` and in a search path."""


class ListedFiles:
    """The paths in the `files:` of all services. They are compared as written, without the disk."""

    def __init__(self, services: Iterable[ServiceBase]) -> None:
        self._paths = [path for each in services for path in each.files]
        self._at: defaultdict[str, list[int]] = defaultdict(list)
        """The positions in `_paths` of each path, by its normal form."""
        self._below: defaultdict[str, list[int]] = defaultdict(list)
        """The positions of the paths below each directory."""
        for position, path in enumerate(self._paths):
            normal, *directories = lineage(path)
            self._at[normal].append(position)
            for directory in directories:
                self._below[directory].append(position)

    def used_by(self, service: ServiceBase) -> list[str]:
        """Return the paths after whose change a service must restart.

        Suppose that `web` lists /opt/shop. A worker runs that code too if its `directory` lies
        there, or if its command or a variable names a path there. So does a worker in /opt/shop if
        `web` lists only /opt/shop/src.
        """
        positions: set[int] = set()
        for path in _paths_named_by(service):
            for top in lineage(path) if path.startswith("/") else ():
                positions.update(self._at.get(top, ()))
        directory = service.directory_for("run")
        if directory and directory != "/":
            positions.update(self._below.get(lineage(directory)[0], ()))
        used = [self._paths[position] for position in sorted(positions)]
        return list(dict.fromkeys([*service.all_files, *used]))


def lineage(path: str) -> list[str]:
    """Return the normal form of an absolute path, and then each directory above it.

    For /opt//shop/ these are /opt/shop, /opt and /. pathlib is too slow for thousands of paths.
    """
    found = ["/"]
    above = ""
    for name in path.split("/"):
        if name not in ("", "."):
            above = f"{above}/{name}"
            found.append(above)
    return found[::-1]


def _paths_named_by(service: ServiceBase) -> Iterator[str]:
    keys = ("migrate", "before_start", "run", "on_promote")
    words = [word for key in keys for word in getattr(service, key, ())]
    if not words:
        return
    words += [value for _, value in service.env]
    words.append(service.directory_for("run") or "")
    yield from words  # A whole word may have spaces.
    yield from (path for word in words for path in _ABSOLUTE_PATH.findall(word))

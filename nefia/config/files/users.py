"""Works out which services use a path of `files:`, since only one of them needs to list it."""

import re
from collections.abc import Iterable, Iterator
from pathlib import PurePath

from nefia.config.schema.service_base import ServiceBase

_ABSOLUTE_PATH = re.compile(r"""(?<![^\s=:;'"])/[^\s:;'"]+""")
"""Finds a path in `--config=/opt/app/conf`, in `cd /opt/app; ./run` and in a search path."""


def files_used_by(service: ServiceBase, services: Iterable[ServiceBase]) -> list[str]:
    """Return the paths after whose change a service must restart.

    Suppose that `web` lists /opt/shop. A worker runs that code too if its `directory` lies there,
    or if its command or a variable names a path there. So does a worker in /opt/shop if `web`
    lists only /opt/shop/src. The paths are compared as they are written, so this needs no disk.
    """
    used = list(_paths_named_by(service))
    directory = service.directory_for("run")
    found = list(service.all_files)
    for listed in (path for each in services for path in each.files):
        is_in_directory = directory not in (None, "/") and _is_within(listed, str(directory))
        if is_in_directory or any(_is_within(path, listed) for path in used):
            found.append(listed)
    return list(dict.fromkeys(found))


def _paths_named_by(service: ServiceBase) -> Iterator[str]:
    keys = ("migrate", "before_start", "run", "on_promote")
    words = [word for key in keys for word in getattr(service, key, ())]
    if not words:
        return
    words += [value for _, value in service.env]
    words.append(service.directory_for("run") or "")
    yield from words  # A whole word may have spaces.
    yield from (path for word in words for path in _ABSOLUTE_PATH.findall(word))


def _is_within(path: str, top: str) -> bool:
    return PurePath(path).is_relative_to(top)

"""Finds what has changed on one server since the last push, and what the next push would undo.

Suppose that a service runs as root, and stores uploads in a directory of its `files:`. A standby
lacks them, so a push from there would delete them. Or suppose that the operator has added a service
on the leader, and has only reloaded. A push from another node would take that service out again.

nefia cannot tell who has changed a file. So such a push is refused, unless it is forced. A
standby's settings and single files do not count: no service runs on them, and a push is the cure
for their drift.
"""

import os
from collections.abc import Iterable, Iterator, Mapping

from nefia.config.files.contents import Content
from nefia.config.files.sets import contents_of, is_within
from nefia.config.push.plan import PushPlan
from nefia.config.schema.service_base import ServiceBase


def deleted(
    pushed: PushPlan | None, base: PushPlan, present: PushPlan, coming: PushPlan, *, is_leader: bool
) -> Iterator[str]:
    """Yield the files that `coming` would delete, and that the last push has not put here.

    `base` is that push, or before the first one, what the daemon has loaded. A directory that is
    newly listed counts only on the leader, since a standby has only its package's files there.
    """
    was = contents_of(pushed.file_sets) if pushed else {}
    stays = {path for each in coming.file_sets for path in each.entries}
    for path, content in contents_of(present.file_sets).items():
        is_deleted = path not in stays and _is_in_directory(coming, path)
        if is_deleted and was.get(path) != content and (is_leader or _is_in_directory(base, path)):
            yield path


def overwritten(
    base: PushPlan, present: PushPlan, coming: PushPlan, *, is_leader: bool
) -> Iterator[str]:
    """Yield the files and services that have changed since `base`, and that `coming` replaces."""
    new = _all_files(coming)
    was = _all_files(base)
    for path in _changed_twice(was, _all_files(present), new):
        if path in new and (_is_in_directory(base, path) or (is_leader and path in was)):
            yield path
    if is_leader:
        names = _changed_twice(_services(base), _services(present), _services(coming))
        yield from (f"the service {name}" for name in names)


def _changed_twice(
    was: Mapping[str, object], now: Mapping[str, object], new: Mapping[str, object]
) -> list[str]:
    return [key for key in now if now[key] not in (was.get(key), new.get(key))]


def _is_in_directory(plan: PushPlan, path: str) -> bool:
    tops = (top for each in plan.file_sets for top in each.paths if top in each.entries)
    return any(path != top and is_within(path, top) for top in tops)


def _all_files(plan: PushPlan) -> dict[str, Content]:
    return contents_of(plan.file_sets) | {
        str(path): file.content for path, file in plan.files.items()
    }


def _services(plan: PushPlan) -> dict[str, object]:
    return {str(each.get("name")): each for each in plan.services() if isinstance(each, dict)}


def left_behind(running: Iterable[ServiceBase], coming: PushPlan) -> Iterator[str]:
    """Yield the paths that are here, and that `coming` takes out of a remaining service's files."""
    names = _services(coming)
    tops = [top for each in coming.file_sets for top in each.paths]
    for path in (path for each in running if each.name in names for path in each.files):
        if os.path.lexists(path) and not any(is_within(path, top) for top in tops):
            yield path

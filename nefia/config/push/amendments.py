"""Makes and installs *amendments*: versions that replace one file of the version in force.

Suppose that version 4 is in force, and that an operator is halfway through an edit of nefia.yaml.
`nefia alerts add` must neither push that edit nor overwrite it. So it pushes version 4 with the new
file of the channels, as version 5. A server that has version 4 writes only that file, and does not
reload nefia.yaml. A server that is further behind installs all of version 5.
"""

import os
from pathlib import Path

from attrs import evolve
from msgspec.structs import replace

from nefia.config.files.sets import is_within
from nefia.config.push.bundle import Amendment, Bundle, read_pushable
from nefia.config.push.changes import describe
from nefia.config.push.history import History
from nefia.config.push.installation import keep_overwritten, stored_plan
from nefia.config.push.plan import PushPlan, current
from nefia.config.push.store import Version
from nefia.config.schema.top_level import Config
from nefia.config.service_files import File, current_text, directory_of, is_inside
from nefia.state.records import Statement


def amended(config: Config, history: History, path: Path) -> Bundle | None:
    """Return the installed version with the file that this node has at `path`, if it has one.

    Return None if there is no signed version to amend, or if the file is one of its `files:`.
    Raises NefiaError.
    """
    path = Path(os.path.abspath(path))
    installed = history.store.installed()
    kept = history.by_name().get(str(installed.number))
    if kept is None or kept.version != installed or history.why_unverified(kept):
        return None
    bundle = history.bundle(kept)
    name = str(path)
    if path.is_relative_to(directory_of(config)):
        name = str(bundle.directory / path.relative_to(directory_of(config)))
    is_listed = any(is_within(name, top) for each in bundle.file_sets for top in each.paths)
    if is_listed or not is_inside(config, path):
        return None
    files = {name: read_pushable(config, [path])[path]} if path.exists() else {}
    earlier = bundle.amendment or Amendment(installed.number, installed.number, {})
    replaced = earlier.replaced | dict.fromkeys(files, installed.number)
    amendment = Amendment(installed.number, earlier.since, replaced)
    return replace(bundle, files=bundle.files | files, amendment=amendment)


def files_to_write(config: Config, bundle: Bundle, in_force: Version) -> dict[Path, File] | None:
    """Return the files that a node with the version `in_force` lacks of an amendment.

    Return None if the node must install the whole bundle. Raises NefiaError.
    """
    amendment = bundle.amendment
    if not amendment or not amendment.since <= in_force.number <= amendment.of:
        return None
    names = [name for name, last in amendment.replaced.items() if in_force.number <= last]
    files = {name: file for name, file in bundle.files.items() if name in names}
    return PushPlan.of(config, replace(bundle, files=files, file_sets=())).files


def review(config: Config, bundle: Bundle, files: dict[Path, File]) -> tuple[PushPlan, list[str]]:
    """Validate an amendment, and return the resulting files and the diff. Raises NefiaError."""
    PushPlan.of(config, bundle).validate(config)
    _only(config, files).writes(config)
    present = PushPlan.present(config, PushPlan("", files))
    coming = evolve(present, files=present.files | files)
    return coming, describe(present, coming)


def install(
    config: Config, history: History, statement: Statement, files: dict[Path, File], now_s: int
) -> None:
    """Write these files of an amendment. It can be repeated. Raises NefiaError."""
    store = history.store
    version = Version(statement.version, statement.body)
    store.finish()
    history.add_pushed(statement)
    if store.installed() == version:
        return
    base = stored_plan(config, history, store.installed())
    pushed = base.files if base else {}
    if any(current(path, new) not in (None, new, pushed.get(path)) for path, new in files.items()):
        keep_overwritten(config, history, _only(config, files), version, now_s)
    store.install(version, _only(config, files).writes(config))


def _only(config: Config, files: dict[Path, File]) -> PushPlan:
    """Return a plan that leaves all else as it is on this node."""
    return PushPlan(current_text(config), files, directory=directory_of(config))

"""Packs the bundle of `nefia config push --file LISTED=SOURCE`, without writing to a live path.

Suppose that `files:` lists /srv/shop, and that a build has left the new code in ./dist. A copy into
/srv/shop would stay there if the push were refused, and would run after the next failover.

So a child process gets a view of the machine in which /srv/shop has the content of ./dist
(`config.files.view`). There it loads nefia.yaml, checks the machine and packs, as any push does. So
the rules for live files hold for the new ones, such as that no script may leave its fence.
"""

import multiprocessing
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

import msgspec
from msgspec.structs import replace

from nefia.base.errors import Internal, InvalidArgument, InvalidConfiguration, NefiaError
from nefia.base.secret_files import UnusableFile
from nefia.base.text import listed, quoted
from nefia.cli.config.build_paths import require_movable
from nefia.config.environment import with_env_file
from nefia.config.files import view
from nefia.config.files.changes import Change, changes_of
from nefia.config.files.data import DataRules, data_in, refuse
from nefia.config.files.databases import as_built
from nefia.config.files.places import failing_as, real_path
from nefia.config.files.scans import one_look
from nefia.config.files.sets import Entry, FileSet, entries_of, is_within
from nefia.config.files.trees import Reader
from nefia.config.loader import load
from nefia.config.push import DIRECTORY
from nefia.config.push.bundle import Bundle, pack
from nefia.config.schema.top_level import Config
from nefia.config.service_files import directory_of
from nefia.services import machine_faults

PACK_SECONDS = 300
REFUSED = 3
"""The child's exit code if its result is an error."""


def staged_bundle(config: Config, sources: Mapping[str, str], *, force: bool) -> Bundle:
    """Return this node's bundle as if each listed path had its source's content.

    All paths are absolute. Raises NefiaError.
    """
    assert config.path is not None
    reader = Reader()
    with one_look():
        # One listed path may lie within another, as an `env_file` does. The inner one comes last.
        sets = [_set_of(config, reader, path, sources[path]) for path in sorted(sources)]
        tops = [top for each in config.services for top in each.all_files]
        require_movable(entries_of(sets), sources.values(), tops)
        refuse(data_in(sets, DataRules.of(config.services)))
        changes = changes_of(config, sets, ())
    records = directory_of(config) / DIRECTORY
    with failing_as(records, "written"):  # One that the child made would be gone with its view.
        records.mkdir(mode=0o700, exist_ok=True)
    with tempfile.TemporaryDirectory() as root, tempfile.TemporaryFile() as result:
        # A fork has this process's imports, and knows the digests of the unchanged files.
        child = multiprocessing.get_context("fork").Process(
            target=_pack_in_view, args=(config, changes, Path(root), result, force), daemon=True
        )
        child.start()
        child.join(PACK_SECONDS)
        code = child.exitcode
        child.kill()
        child.join()
        result.seek(0)
        if code == 0:
            return replace(Bundle.decode(result.read()), built=tuple(sorted(sources)))
        if code == REFUSED:
            raise NefiaError.from_json(msgspec.json.decode(result.read()))
    why = "it took too long" if code is None else f"its process has ended with {code}"
    raise Internal(f"the files of --file could not be packed: {why}", changed=False)


def _set_of(config: Config, reader: Reader, path: str, source: str) -> FileSet:
    """Return the files at `source`, named as if they were at the listed `path`."""
    owners = {top: each.name for each in config.services for top in each.all_files}
    owner = next((name for top, name in owners.items() if is_within(path, top)), None)
    if owner is None:
        raise InvalidArgument(
            f"no service lists {quoted(path)} in its files:",
            hint=f"name one of {listed([*owners])}" if owners else "add it to files: in nefia.yaml",
        )
    with failing_as(source, "read"):
        entries = reader.tree(path, real_path(config, source))
    if not entries:
        raise InvalidArgument(f"{quoted(source)}, the source for {path}, does not exist")
    with failing_as(path, "read"):
        entries[path] = _top(entries[path], real_path(config, path))
    return FileSet(owner, (path,), as_built(entries))


def _top(source: Entry, live: Path) -> Entry:
    """Give the listed path itself the owners and the mode that it has, as `cp` does.

    A service could not enter a directory of `mktemp -d`, and a key must not become public because
    the build has written it with the usual mode.
    """
    if not live.exists():
        return source
    present = Reader().parent(live)
    return replace(present, content=source.content) if present.kind == source.kind else source


# The child's side.


def _pack_in_view(
    config: Config, changes: Sequence[Change], root: Path, result: IO[bytes], force: bool
) -> None:
    assert config.path is not None
    path = Path(os.path.abspath(config.path))
    state_dir = os.path.abspath(config.state_dir)
    try:
        view.enter(root, changes)
        result.write(
            _checked_bundle(load(path, state_dir=state_dir, environ={}, is_root=True), force)
        )
    except NefiaError as error:
        result.write(msgspec.json.encode(error.to_json()))
        sys.exit(REFUSED)
    finally:
        result.flush()


def _checked_bundle(config: Config, force: bool) -> bytes:
    for service in config.services:
        try:
            with_env_file(service)
        except UnusableFile as error:
            hint = f"give it a source of its own: --file {service.environment_file}=SOURCE"
            raise InvalidConfiguration(str(error), hint=hint) from None
    if not force:
        machine_faults.refuse(config, machine_faults.of_checks(config))
    return pack(config, salt=b"", keeps_body=True)

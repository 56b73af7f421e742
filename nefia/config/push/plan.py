"""Works out what a bundle would write on this node, and validates the result before any write.

A *bundle* has the services and files of the node that pushes. A *plan* is that bundle adapted to
this node: the services are merged into this node's nefia.yaml, and paths below the sender's
configuration directory are moved below this node's. `PushPlan.present` puts the files that are on
disk now into the same form, so that the two can be compared.
"""

import os
import re
import shutil
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from attrs import evolve, frozen
from ruamel.yaml.error import YAMLError

from nefia.api.remarks.files import DataInFiles
from nefia.api.remarks.hooks import HookLinkMissing
from nefia.base.errors import InvalidConfiguration, NefiaError, Permission, TooLarge
from nefia.base.secret_files import UnusableFile
from nefia.base.text import format_size
from nefia.config.environment import with_env_file
from nefia.config.files import reading
from nefia.config.files.body import Body, is_large
from nefia.config.files.data import DataRules, data_in
from nefia.config.files.named import with_named_files
from nefia.config.files.sets import FileSet, entries_of
from nefia.config.files.stamps import Brief
from nefia.config.kinds import problems
from nefia.config.loader import load
from nefia.config.parsing.services_block import services_block, services_in, with_services_of
from nefia.config.parsing.writer import move_paths, with_paths
from nefia.config.privacy import OWNER_AND_GROUP
from nefia.config.push.bundle import Bundle, digest_of
from nefia.config.push.content_store import ContentStore
from nefia.config.push.replaced_keys import require_no_own_tunnel, require_no_replaced_key
from nefia.config.schema.compose import ComposeConfig, companion_files, sections_of_projects
from nefia.config.schema.top_level import Config
from nefia.config.service_files import (
    COPIED_MODE,
    MAX_FILE_BYTES,
    WIREGUARD_DIRECTORY,
    File,
    current_text,
    directory_of,
    files_of,
    is_inside,
    is_own,
    read_files,
)
from nefia.config.tunnel.references import sections_of_tunnels
from nefia.config.validation.hook_links import missing_links
from nefia.config.validation.programs import missing_hook_files
from nefia.config.validation.root_only import why_not_root_only
from nefia.config.validation.service_programs import missing_programs

TRIAL_DIRECTORY = "push-check"
"""A directory in the state directory, which has the new files while they are validated."""


class Validated(NamedTuple):
    """A plan as the daemon would load it, and what would keep its services from running here."""

    config: Config
    missing: list[str]
    """A clause for each program or file that neither this machine nor the plan has."""
    problems: list[str]
    missing_links: list[HookLinkMissing]


@frozen
class PushPlan:
    """This node's configuration with a bundle in force."""

    text: str
    """The text of nefia.yaml."""
    files: dict[Path, File]
    """The services' files, by their paths on this node."""
    mode: int = 0o600
    """The mode of the sender's nefia.yaml. A node of 0.9.0 narrows its own to that."""
    file_sets: tuple[FileSet, ...] = ()
    """What the services name in `files:`. Only the root writer installs these."""
    directory: Path = Path()
    """The directory against which relative paths in `text` are resolved."""
    built: tuple[str, ...] = ()
    """The paths whose content `--file` has brought."""
    is_rollback: bool = False

    @classmethod
    def of(cls, config: Config, bundle: Bundle, *, is_located: bool = False) -> PushPlan:
        """Merge `bundle` into the node's current nefia.yaml. Raises NefiaError.

        With `is_located`, the bundle's contents say already where they are (`located_sets`).
        """
        here = f"{directory_of(config)}/"
        there = re.compile(r"(?<![\w./-])" + re.escape(f"{bundle.directory}/"))
        files = {
            Path(there.sub(lambda _: here, path, count=1)): File(
                file.content, file.mode & COPIED_MODE, file.group
            )
            for path, file in bundle.files.items()
        }
        services = there.sub(lambda _: here, bundle.services)
        if is_located:
            sets = _moved(bundle.file_sets, bundle.directory, here)
        else:
            sets = _sets_here(config, bundle)
        # Narrow the modes as the writer will, so that the plan equals the installed files. If that
        # fails, the writer reports the error.
        with suppress(NefiaError):
            sets = reading.narrowed(sets)
        try:
            text = with_services_of(current_text(config), services)
        except YAMLError, ValueError, TypeError, AttributeError, LookupError, RecursionError:
            # The parser's own message would quote a line, which may hold a secret.
            _load(config, config.path)
            raise InvalidConfiguration(
                f"the services cannot be merged into {config.path}",
                hint="use no YAML anchors across the boundary of services:",
            ) from None
        built = tuple(there.sub(lambda _: here, path, count=1) for path in bundle.built)
        is_rollback = bool(bundle.rollback_of)
        return cls(text, files, bundle.mode, sets, directory_of(config), built, is_rollback)

    @classmethod
    def present(cls, config: Config, like: PushPlan | None = None) -> PushPlan:
        """Return what this node has now: its services' files, and whatever is at `like`'s paths.

        It leaves out those of its own files that cannot be copied. Raises NefiaError.
        """
        # Go by nefia.yaml as it is on disk. If it is invalid, go by the last reload.
        with suppress(NefiaError):
            config = _load(config, config.path)
        like = like or cls("", {})
        files = dict(_own_files(config))
        for path, wanted in like.files.items():
            if not is_inside(config, path) or is_own(config, path):
                continue
            if now := current(path, wanted):
                files[path] = now
        sets: tuple[FileSet, ...] = ()
        with suppress(NefiaError):
            sets = reading.collect(config, missing_ok=True)
        known = {path for each in sets for path in each.paths}
        others = [
            # The service's old validator and account are unknown, and the new ones may not fit.
            FileSet(each.service, paths, {})
            for each in like.file_sets
            if (paths := tuple(path for path in each.paths if path not in known))
        ]
        if doomed := tuple(path for path in like.absent_files() if path not in known):
            others.append(FileSet("", doomed, {}))
        sets += tuple(each for each in reading.current(config, others) if each.entries)
        assert config.path is not None
        text = current_text(config)
        try:
            services_in(text)
        except YAMLError, ValueError, RecursionError:
            _load(config, config.path)  # Its message quotes no secret.
            raise InvalidConfiguration(f"{config.path} is not valid YAML") from None
        mode = read_files(config, [config.path])[config.path].mode
        return cls(text, files, mode, sets, directory_of(config))

    def services(self) -> list[Any]:
        """Return the services as plain values, with absolute paths as `join` writes them."""
        services = services_in(self.text)
        move_paths({"services": services}, lambda path: str(self.directory / path))
        return services

    def data(self, config: Config) -> list[DataInFiles]:
        """Return the data in the plan's `files:`, and at their paths on this machine."""
        return data_in(self.file_sets, self.data_rules(config))

    def data_rules(self, config: Config) -> DataRules:
        """Return what counts as data by this plan, or by the nefia.yaml that it would replace."""
        plans = [self]
        with suppress(NefiaError, YAMLError, ValueError, RecursionError):
            present = evolve(self, text=current_text(config))
            present.services()
            plans.append(present)
        sections = [each for plan in plans for each in plan.services() if isinstance(each, dict)]
        own_files = [path for plan in plans for path in plan.secret_files()]
        return DataRules.of_sections(sections, own_files)

    def bundle(self, config: Config) -> Bundle:
        """Turn the plan back into a bundle. Its digest never enters the log, so it has no salt."""
        files = {str(path): file for path, file in sorted(self.files.items())}
        services = services_block(self.text)
        return Bundle(b"", str(directory_of(config)), services, files, self.mode, self.file_sets)

    def writes(self, config: Config) -> dict[Path, File]:
        """Return the files that differ from the plan, by their real paths. Raises NefiaError."""
        assert config.path is not None
        changed = {path: file for path, file in self.files.items() if current(path, file) != file}
        for path, file in changed.items():
            if why := _why_forbidden(config, path, file):
                raise Permission(why)
            if path.exists() and path.stat().st_size > MAX_FILE_BYTES:
                raise TooLarge(
                    f"{path} is larger than {format_size(MAX_FILE_BYTES)}, so a push could keep "
                    "no copy of it",
                    hint="move it away",
                )
        require_no_replaced_key(config, changed)
        require_no_own_tunnel(config, changed)
        if self.text != current_text(config):
            own = File.read(config.path, as_is=True)
            mode = own.mode & OWNER_AND_GROUP
            changed[config.path] = File(self.text.encode(), mode, own.group)
        real = {Path(os.path.realpath(path)): file for path, file in changed.items()}
        for path in real:
            _require_writable(path)
        return real

    def validate(self, config: Config) -> Validated:
        """Load the plan as the daemon would, from a copy. Raises InvalidConfiguration."""
        assert config.path is not None
        trial = config.state_dir.absolute() / TRIAL_DIRECTORY
        directory = directory_of(config)

        def copy_of(path: Path) -> Path:
            return trial / path.relative_to("/")

        def moved(named: str) -> str:
            path = Path(os.path.abspath(directory / named))
            return str(copy_of(path) if path in self.files else directory / named)

        draft = directory / config.path.name
        files = self.files | {draft: File(with_paths(self.text, moved).encode(), 0o600)}
        shutil.rmtree(trial, ignore_errors=True)
        try:
            for path, file in files.items():
                for parent in reversed(copy_of(path).parents):
                    if parent.is_relative_to(trial):
                        parent.mkdir(mode=0o700, exist_ok=True)
                copy_of(path).write_bytes(file.content)
                copy_of(path).chmod(file.mode)
            loaded = self._with_env_files(_load(config, copy_of(draft)))
            arriving = _Arriving({*map(str, self.files), *entries_of(self.file_sets)})
            return Validated(
                loaded,
                [each.replace(str(trial), "") for each in missing_files(loaded, arriving)],
                [each.replace(str(trial), "") for each in problems(loaded.services)],
                missing_links(config.node_id, loaded.services),
            )
        except InvalidConfiguration as error:
            raise InvalidConfiguration(error.message.replace(str(trial), "")) from None
        except OSError as error:
            raise Permission(f"{trial} cannot be written: {error.strerror}") from None
        finally:
            shutil.rmtree(trial, ignore_errors=True)

    def _with_env_files(self, loaded: Config) -> Config:
        """Give the services the variables that the plan's files have, which may set their PATH."""
        env_files = self.env_files()
        contents = {
            path: bytes(entry.content)
            for each in self.file_sets
            for path in env_files
            if (entry := each.entries.get(each.followed(path))) and entry.kind == "file"
        }
        try:
            services = tuple(with_env_file(each, contents) for each in loaded.services)
        except UnusableFile as error:
            raise InvalidConfiguration(str(error)) from None
        return evolve(loaded, services=services)

    def tunnel_files(self) -> dict[str, bytes]:
        """Return the content of each tunnel's file that the plan brings, by the tunnel's name."""
        contents = {
            name: it.content for each in self.file_sets for name, it in each.entries.items()
        }
        contents |= {str(path): file.content for path, file in self.files.items()}
        tunnels = sections_of_tunnels(self.services())
        paths = {str(each["name"]): os.path.normpath(str(each["config"])) for each in tunnels}
        return {name: bytes(contents[path]) for name, path in paths.items() if path in contents}

    def env_files(self) -> set[str]:
        """Return the paths of the services' environment files."""
        sections = (each for each in self.services() if isinstance(each, dict))
        return {os.path.normpath(str(each["env_file"])) for each in sections if "env_file" in each}

    def secret_files(self) -> set[str]:
        """Return the paths of the files that are secret whatever their mode."""
        secret = self.env_files()
        for section in sections_of_projects(self.services()):
            secret.update(self._own_paths(section))
            # Those within a directory of `files:` are not among the paths.
            variables = section.get("env") or {}
            env = tuple((str(key), str(value)) for key, value in variables.items())
            project = ComposeConfig(name=str(section["name"]), file=section["file"], env=env)
            secret.update(with_named_files(project).own_files)
        return secret

    def absent_files(self) -> list[str]:
        """Return the optional files that the source lacks, and that no server may have either."""
        present = {path for each in self.file_sets for path in each.entries}
        optional = []
        for section in sections_of_projects(self.services()):
            if section["file"] in present:
                optional += [*companion_files(section["file"]), *self._own_paths(section)]
        return [path for path in dict.fromkeys(optional) if path not in present]

    def _own_paths(self, section: dict[str, Any]) -> list[str]:
        """Return the paths that a service brings although its `files:` does not name them."""
        listed = {os.path.normpath(str(path)) for path in section.get("files") or ()}
        sets = (each for each in self.file_sets if each.service == str(section["name"]))
        return [path for each in sets for path in each.paths if path not in listed]


_names = Brief[tuple[bytes, bytes]](most=3)
"""The name of the body of some sets, and a digest of the sets themselves."""
_converted = Brief[tuple[FileSet, ...]](most=3)


def _sets_here(config: Config, bundle: Bundle) -> tuple[FileSet, ...]:
    """Return a stored bundle's sets with this node's paths, also for the contents in its body.

    Each step of a push asks for those of two or three versions, so large ones are converted once.
    """
    here = directory_of(config)

    def converted() -> tuple[FileSet, ...]:
        return _moved(located_sets(config, bundle), bundle.directory, here)

    def names() -> tuple[bytes, bytes]:
        return Body(bundle.file_sets).name, digest_of(msgspec.msgpack.encode(bundle.file_sets))

    if not is_large(bundle.file_sets):
        return converted()
    assert config.path is not None
    # The sets are their own stamp, which also keeps their id from being reused.
    name, sets_digest = _names.get(id(bundle.file_sets), bundle.file_sets, names)
    place = ContentStore(config.path).place_of(name)
    return _converted.get((sets_digest, bundle.directory, here), place, converted)


def _moved(sets: Iterable[FileSet], there: str, here: str | Path) -> tuple[FileSet, ...]:
    return tuple(each.without_bytecode().moved(there, here) for each in sets)


def located_sets(config: Config, bundle: Bundle) -> tuple[FileSet, ...]:
    """Return the sets of a stored bundle so that their contents can be read."""
    body = bundle.body()
    if body is None:
        return bundle.file_sets
    assert config.path is not None
    return ContentStore(config.path).located(body)


@frozen
class _Arriving:
    """The paths that a plan brings, and that this machine lacks. Few of them are asked for."""

    brought: Container[object]

    def __contains__(self, path: object) -> bool:
        return path in self.brought and not os.path.exists(str(path))


def missing_files(config: Config, arriving: Container[str] = ()) -> list[str]:
    """Return a clause for each needed program or file that is missing, and not `arriving`."""
    paths = [path for path in missing_hook_files(config) if str(path) not in arriving]
    files = [f"{path}, which a hook reads, does not exist" for path in paths]
    return missing_programs(config.services, arriving) + files


def current(path: Path, wanted: File) -> File | None:
    """Return the file that is at `path` now, if it can be read.

    `File.read` narrows a file's mode by the directories above it. A file that itself equals
    `wanted` is returned as `wanted`, so that stricter directories on this node do not count as a
    change.
    """
    with suppress(OSError):
        if path.is_file():
            return wanted if File.read(path, as_is=True) == wanted else File.read(path)
    return None


def _own_files(config: Config) -> Iterator[tuple[Path, File]]:
    for path in (Path(os.path.abspath(each)) for each in files_of(config)):
        with suppress(NefiaError, OSError):
            if is_inside(config, path) and path.stat().st_size <= MAX_FILE_BYTES:
                yield from read_files(config, [path]).items()


def _load(config: Config, path: Path | None) -> Config:
    assert path is not None
    return load(path, state_dir=str(config.state_dir), environ={}, is_root=os.geteuid() == 0)


def _why_forbidden(config: Config, path: Path, file: File) -> str | None:
    """Return why a push may not write `file` to `path`. A signature does not lift these limits."""
    if not path.is_absolute() or not is_inside(config, path):
        return f"{path} leads outside {directory_of(config)} and {WIREGUARD_DIRECTORY}"
    if is_own(config, path):
        return f"{path} belongs to this node alone, so a push never writes it"
    if path.exists() and not path.is_file():
        return f"{path} is not a regular file"
    if not file.has_group_here:
        return f'{path} belongs to the group "{file.group}", which this machine lacks; create it'
    directory = Path(os.path.realpath(path)).parent
    return why_not_root_only(directory, is_made_by_us=True) if os.geteuid() == 0 else None


def _require_writable(path: Path) -> None:
    directory = next(each for each in path.parents if each.exists())
    if not (directory.is_dir() and os.access(directory, os.W_OK)):
        raise Permission(
            f"the daemon cannot write {path}, since {directory} is read-only for it",
            hint=f"create {path.parent} if it is missing, make sure that ReadWritePaths= of "
            "nefia.service covers it, and restart nefia",
        )

"""Finds the files that the services name, which `join`, `config push` and `backup` copy."""

from __future__ import annotations

import grp
import os
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from attrs import frozen

from nefia.base import acl
from nefia.base.atomic_files import sync_directory
from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config import alert_channels
from nefia.config.kinds import kind_of
from nefia.config.parsing.reader import yaml_text
from nefia.config.report import Report
from nefia.config.schema.keys import values_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.programs import programs_run_by
from nefia.tls.keystore import CA_KEY, KEY, MODES, OPERATOR_KEY, write_file

WIREGUARD_DIRECTORY = Path("/etc/wireguard")
PRIVATE_KEYS = (KEY, CA_KEY, OPERATOR_KEY)
MAX_FILE_BYTES = 16 * 1024 * 1024
MAX_SCRIPT_BYTES = 1024 * 1024
_ELF = b"\x7fELF"
COPIED_MODE = 0o755
"""The permissions that a copy may have: only its owner writes it, and it is never setuid."""


@frozen
class File:
    """A file as it is copied to another node."""

    content: bytes
    mode: int
    group: str = ""
    """The group that alone may read the file beside its owner, or "" if there is none."""

    @classmethod
    def read(cls, path: Path, *, as_is: bool = False) -> File:
        """Read a file, or a larger one to just above the limit. Raises OSError.

        Unless `as_is`, the mode admits only those whom its ACL and its directories admit too, since
        a copy has no ACL, and its directories may be open.
        """
        with path.open("rb") as file:
            content, found = file.read(MAX_FILE_BYTES + 1), os.fstat(file.fileno())
            mode = found.st_mode if as_is else acl.mode_of(file.fileno())
        mode, gid = mode & COPIED_MODE, found.st_gid
        for parent in () if as_is else _real(path).parents:
            directory, admits = parent.stat(), acl.mode_of(parent)
            if admits & stat.S_IXOTH:
                continue
            if mode & stat.S_IROTH:  # At most the directory's group reaches the file.
                mode, gid = mode & stat.S_IRWXU | (mode & stat.S_IRWXO) << 3, directory.st_gid
            if not (admits & stat.S_IXGRP and directory.st_gid == gid):
                mode &= stat.S_IRWXU
        if gid == os.getegid() or mode & stat.S_IROTH or not mode & stat.S_IRGRP:
            return cls(content, mode)
        try:
            return cls(content, mode, grp.getgrgid(gid).gr_name)
        except KeyError:
            return cls(content, mode & stat.S_IRWXU)

    @property
    def has_group_here(self) -> bool:
        try:
            return bool(not self.group or grp.getgrnam(self.group))
        except KeyError:
            return False

    def write(self, path: Path) -> None:
        """Write the file atomically. Raises Permission.

        New directories are open to all, since a service may run as another user.
        """
        try:
            for directory in reversed(path.parents):
                if not directory.exists():
                    directory.mkdir()
                    directory.chmod(0o755)
                    sync_directory(directory.parent)
            write_file(path, self.content, self.mode)
            if self.group:
                shutil.chown(path, group=self.group)
        except OSError as error:
            raise Permission(f"{path} cannot be written: {error.strerror}") from None


def directory_of(config: Config) -> Path:
    """Return nefia's configuration directory, which is that of nefia.yaml."""
    assert config.path is not None, "only a configuration from a file has a directory"
    return Path(os.path.abspath(config.path)).parent


def current_text(config: Config) -> str:
    """Return the text that nefia.yaml has now. Raises NefiaError."""
    assert config.path is not None
    try:
        return yaml_text(config.path.read_bytes())
    except (OSError, ValueError) as error:
        Report(config.path).fail(f"cannot be read: {getattr(error, 'strerror', error)}")


def files_of(config: Config) -> list[Path]:
    """Return the services' files, without those that belong to this node alone.

    These are the files in keys such as `config` and `token_file`, wherever they are. Scripts, and
    the files that commands and hooks name, count only below the configuration directories. What
    `files:` covers is left to `nefia.config.files`. The alert channels travel with these files.
    """
    scripts = [path for path in named_paths(config) if os.path.isfile(path) and _is_portable(path)]
    channels = [channels_file(config)] if os.path.isfile(channels_file(config)) else []
    return _copied(config, files_in_keys(config.services) + scripts + channels)


def channels_file(config: Config) -> Path:
    """Return the path of the file of `nefia alerts`, which need not exist."""
    return directory_of(config) / alert_channels.FILE_NAME


def named_paths(config: Config) -> list[Path]:
    """Return the paths that `files_of` would have if a portable file were there."""
    words = (word for service in config.services for word in _words_of(service))
    named = [Path(word) for word in words if os.path.isabs(word)]
    return _copied(config, [path for path in named if is_inside(config, path)])


def _copied(config: Config, paths: Iterable[Path]) -> list[Path]:
    covered = [path for service in config.services for path in service.files]
    others = [path for path in paths if not any(map(path.is_relative_to, covered))]
    return [path for path in dict.fromkeys(others) if not is_own(config, path)]


def files_in_keys(services: Iterable[ServiceConfig]) -> list[Path]:
    """Return the files that nefia itself reads for the services."""
    values = (value for service in services for _, value in values_of(service))
    return [value for value in values if isinstance(value, Path)]


def _is_portable(path: Path) -> bool:
    """A compiled program may not suit another machine, and a large file is no configuration."""
    with suppress(OSError), path.open("rb") as file:
        return file.read(len(_ELF)) != _ELF and path.stat().st_size <= MAX_SCRIPT_BYTES
    return True  # Reading it reports the error.


def _words_of(service: ServiceConfig) -> Iterator[str]:
    """Yield the words of a service that may be paths: programs, arguments and variables."""
    yield from (word for _, word in programs_run_by(service))
    yield from (value for _, value in service.env)
    for _, value in values_of(service):
        for word in value if isinstance(value, tuple) else ():
            if isinstance(word, str):
                yield word.partition("=")[2] if word.startswith("-") else word
    yield from kind_of(service).files_read()


def is_inside(config: Config, path: Path) -> bool:
    """Return whether `path` leads below nefia's or WireGuard's configuration directory."""
    parents = _real(path).parents
    return _real(directory_of(config)) in parents or _real(WIREGUARD_DIRECTORY) in parents


def is_own(config: Config, path: Path) -> bool:
    """Return whether `path` leads to this node's identity, trust, settings or data."""
    directory, real = _real(directory_of(config)), _real(path)
    trees = [_real(each) for each in (config.state_dir, config.data_dir)]
    return (
        real in own_paths(config)
        or any(tree in real.parents and not directory.is_relative_to(tree) for tree in trees)
        or real.name.startswith(tuple(MODES))  # Retired keys have a longer name.
        # nefia's temporary files and its record of pushes have hidden names.
        or (directory in real.parents and real.relative_to(directory).parts[0].startswith("."))
    )


def own_paths(config: Config) -> list[Path]:
    """Return the real paths of this node's settings, certificates, keys and data."""
    cluster = config.cluster
    paths = [config.path, cluster.tls_cert_file, cluster.tls_ca_file, *_key_files(config)]
    return [_real(each) for each in (*paths, config.state_dir, config.data_dir) if each is not None]


def read_files(config: Config, paths: Iterable[Path]) -> dict[Path, File]:
    """Read files for another node.

    Raises Permission, and InvalidConfiguration if one holds the node's, CA's or operator's key.
    """
    try:
        files = {path: File.read(path) for path in paths}
    except OSError as error:
        raise Permission(f"{error.filename} cannot be read: {error.strerror}") from None
    require_no_keys(config, {path: file.content for path, file in files.items()})
    return files


def require_no_keys(config: Config, contents: Mapping[Path, bytes]) -> None:
    """Raise InvalidConfiguration if a file holds the node's, the CA's or the operator's key."""
    for key_file in _key_files(config):
        with suppress(OSError):
            key = key_file.read_bytes().strip()
            for path in (path for path, content in contents.items() if key and key in content):
                raise InvalidConfiguration(
                    f"{path} holds the key of {key_file}, which must not leave this node",
                    hint="give the service a key of its own",
                )


def _key_files(config: Config) -> list[Path]:
    cluster = config.cluster
    files = [directory_of(config) / name for name in PRIVATE_KEYS]
    files += [cluster.tls_key_file] if cluster.tls_key_file else []
    return files + ([cluster.tls_ca_file.with_name(CA_KEY)] if cluster.tls_ca_file else [])


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))

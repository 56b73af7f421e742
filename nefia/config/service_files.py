"""Finds and reads the files that the services name, which `join`, `config push` and `backup` copy.

Examples are a tunnel's WireGuard file, a Reactor's tokens and a hook's script. Two rules protect
them: a copy gets a stricter mode if only a directory or an ACL protects the original (`File.read`),
and this node's own keys, settings and data are never copied (`is_own`, `require_no_keys`).

What a service lists under `files:` is copied by `nefia.config.files` instead.
"""

import grp
import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from attrs import frozen

from nefia.base import acl
from nefia.base.atomic_files import sync_directory
from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config import alert_channels
from nefia.config.environment import with_usable_env_file
from nefia.config.kinds import kind_of
from nefia.config.parsing.reader import yaml_text
from nefia.config.report import Report
from nefia.config.schema.data import DATA_KEYS
from nefia.config.schema.keys import values_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.programs import programs_run_by
from nefia.tls import keystore
from nefia.tls.keystore import CA_KEY, KEY, OPERATOR_KEY, write_file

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
    """The group that the copy needs, such as `ssl-cert` for a key with the mode 0640.

    It is "" if the group does not decide who may read the file, or is the daemon's own group.
    """

    @classmethod
    def read(cls, path: Path, *, as_is: bool = False) -> File:
        """Read a file. Raises OSError.

        A copy has no ACL, and its directories may be open. So the mode is narrowed to the users
        whom the original's ACL and directories admit. With `as_is`, that step is left out.

        Of a file that is too large, one byte more than the limit is read, so the caller can tell.
        """
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
            found = os.fstat(file.fileno())
            mode = found.st_mode if as_is else acl.mode_of(file.fileno())
        mode &= COPIED_MODE
        gid = found.st_gid
        if not as_is:
            for directory in _real(path).parents:
                mode, gid = _narrowed_by(directory, mode, gid)
        if gid == os.getegid() or not group_decides(mode):
            return cls(content, mode)
        try:
            return cls(content, mode, grp.getgrgid(gid).gr_name)
        except KeyError:  # A group is copied by name, so a group without a name loses its access.
            return cls(content, mode & stat.S_IRWXU)

    @property
    def has_group_here(self) -> bool:
        """Whether this machine has the group that the copy needs, if it needs any."""
        if not self.group:
            return True
        try:
            grp.getgrnam(self.group)
        except KeyError:
            return False
        return True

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
            gid = grp.getgrnam(self.group).gr_gid if self.group else None
            write_file(path, self.content, self.mode, gid=gid)
        except OSError as error:
            raise Permission(f"{path} cannot be written: {error.strerror}") from None


def group_decides(mode: int) -> bool:
    """Return whether either a file's group or the other users may read it, as with 0640 or 0604."""
    return bool(mode & stat.S_IRGRP) != bool(mode & stat.S_IROTH)


def _narrowed_by(directory: Path, mode: int, gid: int) -> tuple[int, int]:
    """Return the mode and group of a file, without the users whom a directory above keeps out."""
    directory_gid = directory.stat().st_gid
    directory_mode = acl.mode_of(directory)
    group_may_pass = directory_mode & stat.S_IXGRP
    others_may_pass = directory_mode & stat.S_IXOTH
    if group_may_pass and others_may_pass:
        return mode, gid
    owner_bits = mode & stat.S_IRWXU
    everybody_may_read = mode & stat.S_IRGRP and mode & stat.S_IROTH
    if others_may_pass:
        # A 0644 file in a 0705 directory is readable by all but that directory's group.
        if everybody_may_read or gid == directory_gid:
            return mode & ~stat.S_IRWXG, directory_gid
        return owner_bits, gid  # A mode cannot admit one group and shut out another.
    if everybody_may_read:
        # A 0644 file in a 0750 directory is readable only by that directory's group.
        others_as_group = (mode & stat.S_IRWXO) << 3
        mode = owner_bits | others_as_group
        gid = directory_gid
    if gid == directory_gid and group_may_pass:
        return mode & ~stat.S_IRWXO, gid
    return owner_bits, gid


def directory_of(config: Config) -> Path:
    """Return nefia's configuration directory, which holds nefia.yaml."""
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
    """Return the paths of the files that other nodes need. There are three kinds:

    * the files in keys such as `config` and `token_file`, wherever they are;
    * the scripts and other files that commands and hooks name, below a configuration directory;
    * the file of the alert channels.
    """
    paths = files_in_keys(config.services)
    paths += [path for path in named_paths(config) if os.path.isfile(path) and _is_portable(path)]
    if os.path.isfile(channels_file(config)):
        paths.append(channels_file(config))
    return _copied(config, paths)


def channels_file(config: Config) -> Path:
    """Return the path of the file of `nefia alerts`, which need not exist."""
    return directory_of(config) / alert_channels.FILE_NAME


def named_paths(config: Config) -> list[Path]:
    """Return the paths below the configuration directories that commands and hooks name.

    The paths need not exist. `files_of` takes each path at which it finds a portable file.
    """
    words = (word for service in config.services for word in _words_of(service))
    named = [Path(word) for word in words if os.path.isabs(word)]
    return _copied(config, [path for path in named if is_inside(config, path)])


def _copied(config: Config, paths: Iterable[Path]) -> list[Path]:
    """Leave out repeated paths, this node's own files, and what a service's `files:` covers."""
    in_file_sets = {Path(path) for service in config.services for path in service.all_files}
    copied = []
    for path in dict.fromkeys(paths):
        is_covered = not in_file_sets.isdisjoint((path, *path.parents))
        if not is_covered and not is_own(config, path):
            copied.append(path)
    return copied


def files_in_keys(services: Iterable[ServiceConfig]) -> list[Path]:
    """Return the files that nefia itself reads for the services."""
    values = (value for service in services for _, value in values_of(service))
    return [value for value in values if isinstance(value, Path)]


def _is_portable(path: Path) -> bool:
    """A compiled program may not suit another machine, and a large file is no configuration."""
    with suppress(OSError), path.open("rb") as file:
        return file.read(len(_ELF)) != _ELF and path.stat().st_size <= MAX_SCRIPT_BYTES
    return True  # The file is unreadable, which `read_files` will report.


def _words_of(service: ServiceConfig) -> Iterator[str]:
    """Yield the words of a service that may be paths: programs, arguments and variables."""
    yield from (program.word for program in programs_run_by(service))
    yield from (value for _, value in with_usable_env_file(service).env)
    for key, value in values_of(service):
        if isinstance(value, tuple) and key not in DATA_KEYS:
            yield from (_without_option(word) for word in value if isinstance(word, str))
    yield from kind_of(service).files_read()


def _without_option(argument: str) -> str:
    """Return the path of an argument such as `--config=/etc/nefia/app.conf`."""
    if argument.startswith("-"):
        _, _, value = argument.partition("=")
        return value
    return argument


def is_inside(config: Config, path: Path) -> bool:
    """Return whether `path` leads below nefia's or WireGuard's configuration directory."""
    parents = _real(path).parents
    return _real(directory_of(config)) in parents or _real(WIREGUARD_DIRECTORY) in parents


def is_own(config: Config, path: Path) -> bool:
    """Return whether `path` leads to this node's identity, trust, settings or data."""
    real = _real(path)
    return (
        real in own_paths(config)
        or _is_node_data(config, real)
        or _has_keystore_name(real)
        or _is_bookkeeping(config, real)
    )


def _is_node_data(config: Config, real: Path) -> bool:
    """Return whether a path is below the state directory or the data directory.

    If nefia.yaml lies in such a directory, the services' files may too, so it does not count.
    """
    config_directory = _real(directory_of(config))
    for tree in (_real(config.state_dir), _real(config.data_dir)):
        if tree in real.parents and not config_directory.is_relative_to(tree):
            return True
    return False


def _has_keystore_name(real: Path) -> bool:
    """A retired key keeps its name and gets a suffix, so the start of the name counts."""
    return any(real.name.startswith(name) for name in keystore.MODES)


def _is_bookkeeping(config: Config, real: Path) -> bool:
    """nefia's temporary files and its record of pushes have hidden names beside nefia.yaml."""
    config_directory = _real(directory_of(config))
    if config_directory not in real.parents:
        return False
    first_name = real.relative_to(config_directory).parts[0]
    return first_name.startswith(".")


def own_paths(config: Config) -> list[Path]:
    """Return the real paths of this node's settings, certificates, keys and data."""
    cluster = config.cluster
    paths = [config.path, cluster.tls_cert_file, cluster.tls_ca_file, *_key_files(config)]
    return [_real(each) for each in (*paths, config.state_dir, config.data_dir) if each is not None]


def read_files(config: Config, paths: Iterable[Path]) -> dict[Path, File]:
    """Read files for another node.

    Raises Permission, and InvalidConfiguration if a file holds the node's, CA's or operator's key.
    """
    try:
        files = {path: File.read(path) for path in paths}
    except OSError as error:
        raise Permission(f"{error.filename} cannot be read: {error.strerror}") from None
    require_no_keys(config, {str(path): file.content for path, file in files.items()})
    return files


class _Searchable(Protocol):
    def __contains__(self, part: bytes, /) -> bool: ...


def require_no_keys(config: Config, contents: Mapping[str, _Searchable]) -> None:
    """Raise InvalidConfiguration if a file holds the node's, the CA's or the operator's key."""
    for key_file in _key_files(config):
        try:
            key = key_file.read_bytes().strip()
        except OSError:  # Most nodes lack the CA's key, for example.
            continue
        for path, content in contents.items():
            if key and key in content:
                raise InvalidConfiguration(
                    f"{path} holds the key of {key_file}, which must not leave this node",
                    hint="give the service a key of its own",
                )


def _key_files(config: Config) -> list[Path]:
    """Return the places at which this node may keep a private key."""
    cluster = config.cluster
    files = [directory_of(config) / name for name in PRIVATE_KEYS]
    if cluster.tls_key_file:
        files.append(cluster.tls_key_file)
    if cluster.tls_ca_file:
        files.append(cluster.tls_ca_file.with_name(CA_KEY))
    return files


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))

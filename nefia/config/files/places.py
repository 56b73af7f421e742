"""Finds and opens the paths of `files:`, whose directories may belong to other users.

Such a user can replace any name there by a symlink at any moment. So `resolve` follows only the
links that nobody else can change, and all else goes through `opened`, which follows none.
"""

import errno
import grp
import os
import pwd
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path

from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config.schema.top_level import Config
from nefia.config.service_files import is_own, own_paths
from nefia.config.validation.root_only import MAX_LINKS, OTHERS_WRITE, ROOT

WRITER_DIRECTORY = Path("/var/lib/nefia-files")
"""The StateDirectory= of nefia-files@.service."""
STAGED = ".nefia-new"
REPLACED = ".nefia-old"
"""The endings of the hidden names that a file has during its installation."""
_HIDDEN = re.compile(rf"\.[0-9a-f]{{16}}({STAGED}|{REPLACED})")
_NOT_IN_NAME = re.compile(r"[\0\n\ud800-\udfff]")
"""Python decodes the bytes of a name that are not UTF-8 to surrogates."""
_KERNEL = (Path("/proc"), Path("/sys"), Path("/dev"))
READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
"""Opens a file without a harm if another user has just replaced it by a link or a pipe."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def is_copyable_name(name: str) -> bool:
    """Return whether a name or a path is UTF-8, and fits into one line of a message."""
    return not _NOT_IN_NAME.search(name)


def normal(path: str) -> str:
    """Return a path from another node, or raise InvalidConfiguration."""
    if not (is_copyable_name(path) and path == os.path.abspath(path)):
        raise InvalidConfiguration(f"the services' files have the invalid path {path!a}")
    return path


def resolve(path: str | Path) -> Path:
    """Return `path` without symlinks. It need not exist. Raises Permission and OSError."""
    place = Path("/")
    names = [*reversed(Path(path).parts[1:])]
    links = 0
    while names:
        name = names.pop()
        place = place.parent if name == ".." else place / name
        if not place.is_symlink():
            continue
        if not is_protected(place):
            raise Permission(
                f"{place} is a symlink that another user can change",
                hint="name its target in files:",
            )
        links += 1
        if links > MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        target = Path(os.readlink(place))
        place = Path("/") if target.is_absolute() else place.parent
        names += [part for part in reversed(target.parts) if not part.startswith("/")]
    return place


def is_protected(place: Path) -> bool:
    """Return whether only root and this user can replace `place`, or a directory above it.

    The directories above `place` must not be symlinks.
    """
    trusted = (ROOT, os.geteuid())
    for step in (*reversed(place.parents[:-1]), place):
        directory = step.parent.lstat()
        # In a sticky directory such as /tmp, users cannot replace each other's files.
        is_ours_in_sticky = directory.st_mode & stat.S_ISVTX and step.lstat().st_uid in trusted
        if directory.st_uid not in trusted:
            return False
        if directory.st_mode & OTHERS_WRITE and not is_ours_in_sticky:
            return False
    return True


def real_path(config: Config, path: str) -> Path:
    """Resolve a path of `files:`. Raises like `resolve`, and InvalidConfiguration if nefia's own
    files or the kernel's are there."""
    real = resolve(path)
    own = [*own_paths(config), WRITER_DIRECTORY]
    for each in own:
        if real in each.parents:
            raise InvalidConfiguration(
                f"{path} contains {each}, which is specific to this node and must not be copied",
                hint="name the service's own files in files:",
            )
    if is_own(config, real) or real in own or WRITER_DIRECTORY in real.parents:
        raise InvalidConfiguration(
            f"{path} is one of nefia's own files, which must not be copied to other nodes",
            hint="take it out of files:",
        )
    if any(map(real.is_relative_to, _KERNEL)):
        raise InvalidConfiguration(f"{path} belongs to the kernel", hint="take it out of files:")
    return real


def hidden(path: Path, ending: str) -> str:
    """Return one of the hidden names. It has a digest, since the name itself may be too long."""
    return f".{sha256(path.name.encode()).hexdigest()[:16]}{ending}"


def is_hidden(name: str) -> bool:
    return name.startswith(".") and bool(_HIDDEN.fullmatch(name))


@contextmanager
def opened(directory: str | Path, parent: int | None = None) -> Iterator[int]:
    """Open a directory by its real path, or by its name in `parent`. Raises OSError."""
    result = _open_path(directory) if parent is None else _open_in(parent, directory)
    try:
        yield result
    finally:
        os.close(result)


def _open_in(parent: int, name: str | Path) -> int:
    assert "/" not in str(name), "only the last part of a path is kept from being a link"
    return os.open(name, _DIRECTORY, dir_fd=parent)


def _open_path(directory: str | Path) -> int:
    assert str(directory).startswith("/"), "a real path is absolute"
    *above, last = ["/", *filter(None, str(directory).split("/"))]
    descriptor = None
    try:
        for name in above:  # O_PATH needs no permission to list the directory.
            outer = descriptor
            descriptor = os.open(name, _DIRECTORY | os.O_PATH, dir_fd=outer)
            if outer is not None:
                os.close(outer)
        return os.open(last, _DIRECTORY, dir_fd=descriptor)
    finally:
        if descriptor is not None:
            os.close(descriptor)


@contextmanager
def failing_as(path: str | Path, verb: str) -> Iterator[None]:
    """Turn an OSError into Permission. The error itself has only a name within a directory."""
    try:
        yield
    except OSError as error:
        raise cannot_be(path, verb, error) from None


def cannot_be(path: str | Path, verb: str, error: OSError) -> Permission:
    return Permission(f"{path} cannot be {verb}: {error.strerror}")


def user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def group_name(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)

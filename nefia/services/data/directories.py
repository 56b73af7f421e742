"""Marks and reads the directories of the services' data. Every function blocks, or raises OSError.

A directory of `data` gets its token as an extended attribute. A file would make `initdb` refuse the
directory, and an interrupted rsync would have copied it first. A share gets a file with the
token in its name, since NFS may have no attributes. Clean-ups such as `find -mtime +14 -delete` or
`find -empty -delete` must leave that file alone, so it has some text and a date in the future.

The service's user owns these directories, so nothing here follows a link inside them.
"""

import calendar
import errno
import grp
import hashlib
import os
import pwd
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path

from attrs import frozen

from nefia.base import linux
from nefia.config.data_places import Place, is_token_file, token_file

TOKEN_BYTES = 16
_TOKEN_TEXT = b"nefia starts a service on this share only while it finds this file. Keep it.\n"
_TOKEN_MODIFIED_AT = calendar.timegm((2100, 1, 1, 0, 0, 0))
_TOKEN_READ_AT = _TOKEN_MODIFIED_AT + 24 * 3600
"""Under `relatime`, a backup's read leaves this time alone only if it is the later one."""
_BLOCK_BYTES = 1024 * 1024
_IN_DELETE_SELF = 0x400
"""inotify(7). A watch needs some event, and nobody reads them."""


@frozen
class Extent:
    """What tells a used directory from a fresh one at a glance."""

    files: int
    size_bytes: int
    changed_at: int
    """The newest time of modification of a file, in seconds since 1970."""


def _attribute(path: str, token: str) -> str:
    """The token is in the name, so that an `accept` that is refused has replaced none.

    So is the path, since two declared paths may lead to one directory.
    """
    return f"user.nefia.{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}.{token}"


@contextmanager
def _opened(path: str, flags: int, directory: int | None = None) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o444, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _in_share[T](path: str, act: Callable[[int], T]) -> T:
    """Call `act` with the share's descriptor."""
    with _opened(path, os.O_PATH | os.O_DIRECTORY) as directory:
        return _as_root_or_owner(directory, act)


def _as_root_or_owner[T](directory: int, act: Callable[[int], T]) -> T:
    """NFS usually refuses root, but admits the directory's owner."""
    try:
        return act(directory)
    except PermissionError:
        with linux.files_accessed_as(os.fstat(directory).st_uid):
            return act(directory)


def mark(place: Place, token: str) -> None:
    """Mark the directory, and write it to disk with all that was copied into it."""

    def create(directory: int) -> None:
        with _opened(token_file(token), os.O_WRONLY | os.O_CREAT | os.O_EXCL, directory) as file:
            os.write(file, _TOKEN_TEXT)
            linux.syncfs(file)

    flags = os.O_PATH if place.is_shared else os.O_RDONLY
    with _opened(place.path, flags | os.O_DIRECTORY) as directory:
        _require_own_links(place.path, directory)
        if place.is_shared:
            _as_root_or_owner(directory, create)
        else:
            os.setxattr(directory, _attribute(place.path, token), b"1")
            linux.syncfs(directory)
    if place.is_shared:
        postdate(place, token)


def postdate(share: Place, token: str) -> None:
    """Date a share's token in the future, if the file server lets anybody set a time."""
    times = _TOKEN_READ_AT, _TOKEN_MODIFIED_AT
    set_times = partial(os.utime, token_file(token), times, follow_symlinks=False)
    with suppress(OSError):
        _in_share(share.path, lambda directory: set_times(dir_fd=directory))


def _require_own_links(path: str, directory: int) -> None:
    """Raise OSError if another user's link has led from `path` to the open directory."""
    resolved = Path("/")
    for name in Path(path).parts[1:]:
        resolved /= name
        found = resolved.lstat()
        if stat.S_ISLNK(found.st_mode) and found.st_uid in (0, os.geteuid()):
            resolved = resolved.resolve()
    if Path(f"/proc/self/fd/{directory}").readlink() != resolved:
        raise OSError(errno.ELOOP, "another user's link leads to it, so name its real path")


def unmark(place: Place, token: str) -> None:
    if place.is_shared:
        _in_share(place.path, lambda directory: os.unlink(token_file(token), dir_fd=directory))
    else:
        os.removexattr(place.path, _attribute(place.path, token))


def remove_older_attributes(path: str, token: str) -> None:
    """A directory has room for only a few, and each move back to this node adds one."""
    for name in os.listxattr(path):
        if name.startswith(_attribute(path, "")) and name != _attribute(path, token):
            os.removexattr(path, name)


def has_mark(place: Place, token: str) -> bool:
    try:
        if place.is_shared:
            _in_share(place.path, lambda directory: os.lstat(token_file(token), dir_fd=directory))
        else:
            os.getxattr(place.path, _attribute(place.path, token))
        return True
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ENODATA, errno.ENOTSUP):
            return False
        raise


@cache
def _inotify() -> int:
    return linux.inotify_init()


def identity_of(place: Place) -> int | None:
    """Return a number that changes if the directory is replaced, or is mounted afresh.

    The kernel gives the next mount the same device, inode and mount numbers. An open descriptor
    would prevent that, but would make `umount` fail. An inotify watch holds the inode just as a
    Landlock rule does, and its number is never used again.

    Returns None if other programs have used up inotify, or if a share may be searched but not read.
    Neither must keep a service down.
    """

    def watch(directory: int) -> int:
        return linux.inotify_add_watch(_inotify(), f"/proc/self/fd/{directory}", _IN_DELETE_SELF)

    try:
        return _in_share(place.path, watch)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENOSPC, errno.EACCES):
            return None
        raise


def has_files(path: str) -> bool:
    """Return whether there is anything but directories and tokens at or below `path`."""
    if not os.path.isdir(path):
        return False
    return any(not stat.S_ISDIR(found.st_mode) for _, _, found in _entries(path))


def extent(path: str, on_progress: Callable[[], None] = lambda: None) -> Extent:
    """Measure the regular files at or below `path`, without the tokens."""
    files = 0
    size_bytes = 0
    changed_at = 0
    for _, _, found in _entries(path):
        on_progress()
        if stat.S_ISREG(found.st_mode):
            files += 1
            size_bytes += found.st_size
            changed_at = max(changed_at, int(found.st_mtime))
    return Extent(files, size_bytes, changed_at)


def link_that_leaves(path: str, allowed: Sequence[str]) -> tuple[str, str] | None:
    """Return a link below `path` and its real target, if that is in none of `allowed`.

    A copy of the directory would have the link, but not the data behind it. What cannot be read,
    or vanishes meanwhile, is passed over: a service may be running.
    """
    tops = [os.path.realpath(each) for each in allowed]

    def search(top: int) -> tuple[str, str] | None:
        os.close(os.open(".", os.O_RDONLY, dir_fd=top))  # `os.walk` would hide a refusal.
        for below, directories, files in os.walk(path):
            for link in (os.path.join(below, name) for name in sorted([*directories, *files])):
                if os.path.islink(link):
                    target = Path(os.path.realpath(link))
                    if not any(map(target.is_relative_to, tops)):
                        return link, str(target)
        return None

    return _in_share(path, search)


def digest(path: str, on_progress: Callable[[], None] = lambda: None) -> str:
    """Return a digest of the names, contents, modes and owners' names, as `rsync -a` keeps them."""
    total = hashlib.sha256()
    for name, (directory, entry), found in _entries(path):
        content = hashlib.sha256()
        if stat.S_ISLNK(found.st_mode):
            content.update(os.fsencode(os.readlink(entry, dir_fd=directory)))
        elif stat.S_ISREG(found.st_mode):
            with _opened(entry, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, directory) as file:
                for block in iter(partial(os.read, file, _BLOCK_BYTES), b""):
                    content.update(block)
                    on_progress()
        facts = f"{name}\0{found.st_mode}\0{_owner(found)}\0{content.hexdigest()}\0"
        total.update(os.fsencode(facts))
    return total.hexdigest()


def _entries(path: str) -> Iterator[tuple[str, tuple[int, str], os.stat_result]]:
    """Yield each entry's relative path, its directory and name, and its status, in a fixed order.

    A socket is left out, since it holds nothing.
    """

    def fail(error: OSError) -> None:
        raise error

    with _opened(path, os.O_RDONLY | os.O_DIRECTORY) as top:
        yield ".", (top, "."), os.fstat(top)
        for below, directories, files, directory in os.fwalk(".", onerror=fail, dir_fd=top):
            directories.sort(key=os.fsencode)
            for name in sorted([*directories, *files], key=os.fsencode):
                found = os.lstat(name, dir_fd=directory)
                is_token = below == "." and is_token_file(name)
                if not (is_token or stat.S_ISSOCK(found.st_mode)):
                    yield f"{below}/{name}", (directory, name), found


def _owner(found: os.stat_result) -> str:
    user = str(found.st_uid)
    group = str(found.st_gid)
    with suppress(KeyError):
        user = pwd.getpwuid(found.st_uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(found.st_gid).gr_name
    return f"{user}:{group}"

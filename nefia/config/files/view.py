"""The process that becomes a validator, in a view of the machine that has the new files.

A command such as `nginx -t` finds its files by itself, and they include others by absolute path. So
the new files must be at their real paths, but for this process only. In a mount namespace of its
own it builds a root directory in memory: the changed entries are created there, the directories
above them are imitated, and everything else is a bind mount of the original.
"""

import ctypes
import grp
import os
import pwd
import signal
import stat
import struct
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from nefia.base.accounts import other_groups
from nefia.base.errors import NefiaError, Permission
from nefia.base.linux import checked
from nefia.config.files.changes import Change
from nefia.config.files.places import opened
from nefia.config.files.sets import is_within
from nefia.config.schema.service_base import SCRATCH, Declared
from nefia.linux import landlock

NOT_RUN = 127
"""The exit code if the validator was not started. A shell uses it for a missing program too."""

_MS_BIND = 1 << 12
_MS_MOVE = 1 << 13
_MS_REC = 1 << 14
_MS_UNBINDABLE = 1 << 17
_MS_PRIVATE = 1 << 18
_SYS_MOUNT_SETATTR = 442
"""The same on all architectures but Alpha and MIPS. It came with Linux 5.12."""
_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_MOUNT_ATTR_RDONLY = 1
_libc = ctypes.CDLL(None, use_errno=True)


class ViewOrder(msgspec.Struct, frozen=True):
    root: str
    """An empty directory, on which the view is built."""
    changes: list[Change]
    command: tuple[str, ...]
    inherited: dict[str, str]
    environment: dict[str, str]
    """The account's variables replace the inherited ones, and the service's `env` replaces both."""
    user: str | None
    group: str | None
    directory: str
    declared: Declared | None
    """With it, the validator is confined like a command that has only `accept_local_data`."""


def execute(job: ViewOrder) -> str:
    """Replace this process by the validator, or return why that is impossible."""
    try:
        enter(Path(job.root), job.changes, _beyond_landlock(job.declared) if job.declared else [])
    except NefiaError as error:
        return error.message
    try:
        environment = job.inherited | _become(job.user, job.group) | job.environment
        if job.declared:
            _confine(job.declared)
        os.chdir(job.directory)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and that is inherited.
        os.execvpe(job.command[0], job.command, environment)
    except KeyError as error:
        return f"there is no such account: {error}"
    except OSError as error:
        subject = job.directory if error.filename == job.directory else job.command[0]
        return f"{subject}: {error.strerror}"


def enter(root: Path, changes: Sequence[Change], read_only: Sequence[str] = ()) -> None:
    """Let this process see the machine as `changes` would leave it. Raises NefiaError."""
    try:
        if changes or read_only:
            _enter_view(root, {Path(each.path): each for each in changes})
        for place in read_only:
            _make_read_only(place)
    except OSError as error:
        raise Permission(
            "cannot create the mount namespace in which it would see the new files "
            f"({error.strerror}); that needs root with CAP_SYS_ADMIN, or user namespaces"
        ) from None


def _enter_view(root: Path, changes: Mapping[Path, Change]) -> None:
    uid = os.geteuid()
    gid = os.getegid()
    if uid == 0:
        os.unshare(os.CLONE_NEWNS)
    else:  # Any other user may mount only within a user namespace.
        os.unshare(os.CLONE_NEWNS | os.CLONE_NEWUSER)
        maps = {"setgroups": "deny", "uid_map": f"{uid} {uid} 1", "gid_map": f"{gid} {gid} 1"}
        for name, text in maps.items():
            Path("/proc/self", name).write_text(text)
    _mount("none", "/", _MS_REC | _MS_PRIVATE)
    _mount("tmpfs", root, 0)
    _mount("none", root, _MS_UNBINDABLE)  # The view must not contain itself.
    _imitate(Path("/"), root, changes)
    # Landlock looks past a chroot, and would take the whole view for a part of /tmp.
    os.chdir(root)
    _mount(".", "/", _MS_MOVE)
    os.chroot(".")


def _beyond_landlock(declared: Declared) -> list[str]:
    """Return the directories of lasting data that Landlock cannot close, as within an open place.

    It looks at no others, since a standby's share may hang.
    """
    lasting = [*declared.data, *declared.shared_data]
    if not landlock.why_unavailable():
        open_places = (*SCRATCH, *declared.accept_local_data)
        lasting = [it for it in lasting if any(is_within(it, place) for place in open_places)]
    return [*filter(os.path.isdir, lasting)]


def _make_read_only(directory: str) -> None:
    _mount(directory, directory, _MS_BIND | _MS_REC)
    attributes = struct.pack("=4Q", _MOUNT_ATTR_RDONLY, 0, 0, 0)
    arguments = os.fsencode(directory), _AT_RECURSIVE, attributes, ctypes.c_size_t(len(attributes))
    checked(_libc.syscall(_SYS_MOUNT_SETATTR, _AT_FDCWD, *arguments))


def _confine(declared: Declared) -> None:
    if landlock.why_unavailable():
        return
    for directory in declared.accept_local_data:
        with suppress(OSError):  # The command gets a missing one too.
            os.makedirs(directory)
    landlock.allow_writes_only_in((*SCRATCH, *declared.accept_local_data))


def _imitate(real: Path, copy: Path, changes: Mapping[Path, Change]) -> None:
    """Fill `copy` with what the directory `real` will have. `changes` are those at and below it."""
    below: dict[str, dict[Path, Change]] = {}
    for path, change in changes.items():
        if path != real:
            below.setdefault(path.relative_to(real).parts[0], {})[path] = change
    with opened(real) as original, opened(copy) as directory:
        for name in set(os.listdir(original)) - below.keys():
            with suppress(FileNotFoundError):  # The view's own mount is left out.
                if os.lstat(name, dir_fd=original).st_dev != os.fstat(directory).st_dev:
                    _bind(original, name, copy / name)
        for name, inner in below.items():
            if (last := inner.get(real / name)) is None or last.keeps_content:
                (copy / name).mkdir()
                _imitate(real / name, copy / name, inner)
            elif last.new:
                last.new.create(directory, name, syncs=False)
        if (own := changes.get(real)) and own.new:
            own.new.own(directory)
        else:
            found = os.fstat(original)
            os.fchmod(directory, stat.S_IMODE(found.st_mode) & ~stat.S_ISGID)
            if os.geteuid() == 0:  # A user namespace has no other owners.
                os.fchown(directory, found.st_uid, found.st_gid)


def _bind(parent: int, name: str, copy: Path) -> None:
    """Show an unchanged entry. It is opened first, since another user may replace it by a link."""
    entry = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
    try:
        mode = os.fstat(entry).st_mode
        if stat.S_ISLNK(mode):
            copy.symlink_to(os.readlink("", dir_fd=entry))
            return
        if stat.S_ISDIR(mode):
            copy.mkdir()
        else:
            copy.touch()
        _mount(f"/proc/self/fd/{entry}", copy, _MS_BIND | _MS_REC)
    finally:
        os.close(entry)


def _mount(source: str, target: str | Path, flags: int) -> None:
    """Without flags, mount a tmpfs. With the flags that are used here, the type is ignored."""
    paths = os.fsencode(source), os.fsencode(target)
    checked(_libc.mount(*paths, b"tmpfs", ctypes.c_ulong(flags), None))


def _become(user: str | None, group: str | None) -> dict[str, str]:
    """Take the service's account as its programs do, and return its variables. Raises KeyError."""
    if user is None and group is None:
        return {}
    account = pwd.getpwnam(user) if user else pwd.getpwuid(os.geteuid())
    gid = grp.getgrnam(group).gr_gid if group else account.pw_gid
    if os.geteuid() == 0:
        os.setgroups(other_groups(user, gid))
        os.setgid(gid)
        os.setuid(account.pw_uid)
    return {"HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name}


if __name__ == "__main__":
    sys.stderr.write(execute(msgspec.msgpack.decode(sys.stdin.buffer.read(), type=ViewOrder)))
    sys.exit(NOT_RUN)

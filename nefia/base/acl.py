"""Reads and sets the permissions of a file's group, also where the file has a POSIX ACL.

With an ACL, the group bits of `stat` and `chmod` are its mask: the most that the group or any named
user or group may have. The group's own permissions are an entry of the ACL. See acl(5).
"""

import errno
import os
import stat
import struct
from pathlib import Path

_ATTRIBUTE = "system.posix_acl_access"
_HEADER = struct.pack("<I", 2)
_ENTRY = struct.Struct("<HHI")
"""A tag, permissions and an id, as in linux/posix_acl_xattr.h."""
_NAMED_USER = 0x02  # ACL_USER
_OWNING_GROUP = 0x04  # ACL_GROUP_OBJ
_NAMED_GROUP = 0x08  # ACL_GROUP
_READ = 0o4
_WRITE = 0o2
_SEARCH = 0o1


def mode_of(file: Path | int) -> int:
    return narrowed(os.stat(file).st_mode, file)


def narrowed(mode: int, file: Path | int) -> int:
    """Narrow the file's `st_mode` to admit no reader whom the ACL keeps out. Raises OSError.

    An ACL can open a file to everybody except one user, which a mode cannot express. The mode
    then shuts out each class to which that user may belong.
    """
    mask = (mode & stat.S_IRWXG) >> 3
    needed = _SEARCH if stat.S_ISDIR(mode) else _READ
    for tag, permissions, _ in _entries(file):
        is_shut_out = not permissions & mask & needed
        if tag == _OWNING_GROUP:
            denied_to_group = stat.S_IRWXG & ~(permissions << 3)
            mode &= ~denied_to_group
        elif tag == _NAMED_USER and is_shut_out:
            mode &= ~(stat.S_IRWXG | stat.S_IRWXO)
        elif tag == _NAMED_GROUP and is_shut_out:
            # Its members keep their access if they are in the owning group too.
            mode &= ~stat.S_IRWXO
    return mode


def named_writers(file: int) -> tuple[list[int], list[int]]:
    """Return the users and the groups that the ACL names and lets write. Raises OSError."""
    mask = (os.stat(file).st_mode & stat.S_IRWXG) >> 3
    writers = [(tag, who) for tag, allowed, who in _entries(file) if allowed & mask & _WRITE]
    uids = [who for tag, who in writers if tag == _NAMED_USER]
    gids = [who for tag, who in writers if tag == _NAMED_GROUP]
    return uids, gids


def set_mode(file: int, mode: int) -> None:
    """Set the mode, also for the group itself. An ACL's named entries stay. Raises OSError."""
    os.fchmod(file, mode)
    if mode_of(file) != os.fstat(file).st_mode:  # There is an ACL, so chmod has set its mask.
        group = (mode & stat.S_IRWXG) >> 3
        entries = (
            _ENTRY.pack(tag, group if tag == _OWNING_GROUP else permissions, who)
            for tag, permissions, who in _entries(file)
        )
        os.setxattr(file, _ATTRIBUTE, _HEADER + b"".join(entries))


def _entries(file: Path | int) -> list[tuple[int, ...]]:
    try:
        return [*_ENTRY.iter_unpack(os.getxattr(file, _ATTRIBUTE).removeprefix(_HEADER))]
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            return []
        raise

"""Reads and sets the permissions of a file's group, also where the file has a POSIX ACL.

With an ACL, the group bits of `stat` and `chmod` are its mask: the most that the group or any named
user or group may have. The group's own permissions are an entry of the ACL. See acl(5).
"""

from __future__ import annotations

import errno
import os
import stat
import struct
from pathlib import Path

_ATTRIBUTE = "system.posix_acl_access"
_HEADER = struct.pack("<I", 2)
_ENTRY = struct.Struct("<HHI")
"""A tag, permissions and an id, as in linux/posix_acl_xattr.h."""
_USER, _GROUP_OBJ, _GROUP = 0x02, 0x04, 0x08


def mode_of(file: Path | int) -> int:
    """Return an `st_mode` that admits no reader whom the ACL keeps out. Raises OSError."""
    mode = os.stat(file).st_mode
    mask, needed = mode >> 3, stat.S_IXOTH if stat.S_ISDIR(mode) else stat.S_IROTH
    for tag, permissions, _ in _entries(file):
        if tag == _GROUP_OBJ:
            mode &= ~stat.S_IRWXG | permissions << 3
        elif tag in (_USER, _GROUP) and not permissions & mask & needed:
            # A mode cannot name those who are shut out. Such a user may be in the group too.
            mode &= ~(stat.S_IRWXO | (stat.S_IRWXG if tag == _USER else 0))
    return mode


def set_mode(file: int, mode: int) -> None:
    """Set the mode, also for the group itself. An ACL's named entries stay. Raises OSError."""
    os.fchmod(file, mode)
    if mode_of(file) != os.fstat(file).st_mode:
        group = (mode & stat.S_IRWXG) >> 3
        entries = (
            _ENTRY.pack(tag, group if tag == _GROUP_OBJ else permissions, who)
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

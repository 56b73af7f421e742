"""Keeps a copy from being readable by more users than its source.

A closed directory above a path of `files:` protects it, whatever its own mode. Other nodes may have
that directory open, or lack the symlink that leads into it. Their directories hold other files too,
so they stay as they are, and the copy itself gets a stricter mode.
"""

from __future__ import annotations

import grp
import os
import pwd
import stat
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nefia.config.files.sets import Entry

ROOT = "root"
_READ, _SEARCH, _ALL = 0o4, 0o1, 0o7


def as_copied(entry: Entry, source: Sequence[Entry], here: Sequence[Entry]) -> Entry:
    """Return the copy of an entry, given the directories above it at its `source` and `here`."""
    is_safe = all(any(_is_as_closed(own, its) for own in here) for its in _closed(source))
    return entry if is_safe else effective(entry, source)


def effective(entry: Entry, above: Iterable[Entry]) -> Entry:
    """Return the entry with owners and a mode that admit only those whom its directories admit.

    A mode has room for one user and one group, so any further ones lose their access.
    """
    if not (closed := _closed(above)):
        return entry
    needs = {entry: _SEARCH if entry.kind == "directory" else _READ}
    needs |= dict.fromkeys(closed, _SEARCH)
    users = (it.user for it in needs if it.user != ROOT)
    user = next((u for u in users if all(_of_user(it, u) & needs[it] for it in needs)), ROOT)
    groups = (it.group for it in needs)
    group = next((g for g in groups if all(_of_group(it, g) & needs[it] for it in needs)), "")
    mode = entry.mode & ~(stat.S_IRWXG | stat.S_IRWXO)
    if not group:
        return replace(entry, mode=mode, user=user)
    return replace(entry, mode=mode | _of_group(entry, group) << 3, user=user, group=group)


def _closed(directories: Iterable[Entry]) -> list[Entry]:
    return [it for it in directories if not _of_group(it, "") & _SEARCH]


def _is_as_closed(one: Entry, other: Entry) -> bool:
    """Return whether the directory `one` admits nobody whom `other` keeps out."""
    return one == other or bool(
        not one.mode & stat.S_IXOTH
        and one.user in (ROOT, other.user)
        and (not one.mode & stat.S_IXGRP or _of_group(other, one.group) & _SEARCH)
    )


def _of_group(entry: Entry, group: str) -> int:
    """Return the permissions of every member of a group. Any may be in the entry's group too."""
    return entry.mode >> 3 & (_ALL if group == entry.group else entry.mode & _ALL)


def _of_user(entry: Entry, user: str) -> int:
    """Return the permissions of a user, by this machine's groups. An owner can give itself all."""
    if user == entry.user:
        return _ALL
    try:
        own = os.getgrouplist(user, pwd.getpwnam(user).pw_gid)
        is_member = grp.getgrnam(entry.group).gr_gid in own
    except (KeyError, ValueError):
        return _of_group(entry, "")
    return (entry.mode >> 3 if is_member else entry.mode) & _ALL

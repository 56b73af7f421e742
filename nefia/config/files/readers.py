"""Keeps a copy from being readable by more users than its source.

A key has the mode 0644, in a directory with the mode 0750 and the group ssl-cert. That directory is
*closed*: some users cannot search it. Another node may have the directory open, or lack the symlink
that leads into it. Its directories hold other files too, so they stay as they are. Instead, the
copy of the key gets the mode 0640 and the group ssl-cert.
"""

import grp
import os
import pwd
import stat
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nefia.config.files.sets import Entry

ROOT = "root"
# Permissions are one octal digit of a mode here.
_READ = 0o4
_SEARCH = 0o1
_ALL = 0o7


def as_copied(entry: Entry, source: Sequence[Entry], here: Sequence[Entry]) -> Entry:
    """Return the copy of an entry, given the directories above it at its `source` and `here`.

    The entry stays as it is if each closed directory of the source has a match here.
    """
    for closed in _closed(source):
        if not any(_is_as_closed(directory, closed) for directory in here):
            return effective(entry, source)
    return entry


def effective(entry: Entry, above: Iterable[Entry]) -> Entry:
    """Return the entry with owners and a mode that admit only the users whom its directories admit.

    A mode has room for one user and one group, so any further users and groups lose their access.
    """
    closed = _closed(above)
    if not closed:
        return entry
    on_the_way = [entry, *closed]
    user = _user_with_access(on_the_way)
    group = _group_with_access(on_the_way)
    owner_only = entry.mode & ~(stat.S_IRWXG | stat.S_IRWXO)
    if not group:
        return replace(entry, mode=owner_only, user=user)
    group_bits = _of_group(entry, group) << 3
    return replace(entry, mode=owner_only | group_bits, user=user, group=group)


def _user_with_access(entries: Sequence[Entry]) -> str:
    """Return the first of the entries' owners whom all entries admit. Root is the last choice."""
    for user in (entry.user for entry in entries):
        if user != ROOT and all(_of_user(entry, user) & _needed(entry) for entry in entries):
            return user
    return ROOT


def _group_with_access(entries: Sequence[Entry]) -> str:
    """Return the first of the entries' groups that all entries admit, or ""."""
    for group in (entry.group for entry in entries):
        if all(_of_group(entry, group) & _needed(entry) for entry in entries):
            return group
    return ""


def _needed(entry: Entry) -> int:
    return _SEARCH if entry.kind == "directory" else _READ


def _closed(directories: Iterable[Entry]) -> list[Entry]:
    return [directory for directory in directories if not _of_everybody(directory) & _SEARCH]


def _is_as_closed(one: Entry, other: Entry) -> bool:
    """Return whether the directory `one` admits nobody whom the directory `other` keeps out."""
    if one == other:
        return True
    if one.mode & stat.S_IXOTH:
        return False
    is_owner_admitted = one.user in (ROOT, other.user)
    if not is_owner_admitted:
        return False
    if not one.mode & stat.S_IXGRP:  # Only the owner may search it.
        return True
    return bool(_of_group(other, one.group) & _SEARCH)


def _group_digit(entry: Entry) -> int:
    return (entry.mode & stat.S_IRWXG) >> 3


def _others_digit(entry: Entry) -> int:
    return entry.mode & stat.S_IRWXO


def _of_everybody(entry: Entry) -> int:
    """Return the permissions that a user has whether or not they are in the entry's group."""
    return _group_digit(entry) & _others_digit(entry)


def _of_group(entry: Entry, group: str) -> int:
    """Return the permissions that every member of a group is sure to have."""
    if group == entry.group:
        return _group_digit(entry)
    return _of_everybody(entry)


def _of_user(entry: Entry, user: str) -> int:
    """Return the permissions of a user, going by this machine's groups."""
    if user == entry.user:
        return _ALL  # The owner can change the mode.
    try:
        gids = os.getgrouplist(user, pwd.getpwnam(user).pw_gid)
        is_member = grp.getgrnam(entry.group).gr_gid in gids
    except KeyError, ValueError:  # This machine lacks the user or the group.
        return _of_everybody(entry)
    return _group_digit(entry) if is_member else _others_digit(entry)

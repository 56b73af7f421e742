"""The account under which an operator's command runs."""

import os

from msgspec import Struct

from nefia.base.protection import drop_protection


class Account(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The user that a command runs as. The daemon looks it up, because that may block."""

    name: str
    uid: int
    gid: int
    home: str
    groups: tuple[int, ...] = ()
    """The result of `other_groups`."""
    umask: int | None = None
    """None means that it is inherited."""


def other_groups(user: str | None, gid: int) -> tuple[int, ...]:
    """Return the supplementary groups, of which only a named user has any, as with systemd.

    May block on a user directory.
    """
    return tuple(sorted(set(os.getgrouplist(user, gid)) - {gid})) if user else ()


def become(account: Account | None) -> None:
    """Drop nefia's protection in a forked child, and switch to the account. Raises OSError.

    Without an account, or without root, the child keeps its user. The parent may have threads, so
    this must not log, import or take a lock.
    """
    drop_protection()
    if account is not None and account.umask is not None:
        os.umask(account.umask)
    if account is not None and os.geteuid() == 0:
        os.setgroups(account.groups)
        os.setresgid(account.gid, account.gid, account.gid)
        os.setresuid(account.uid, account.uid, account.uid)

"""What all of an operator's commands have in common: account, environment and error text.

The guard starts its commands by `processes`, and the daemon by `base.command_runner`.
"""

import grp
import os
import pwd

from nefia.base.accounts import Account, other_groups
from nefia.base.program_output import cause_of_failure
from nefia.base.system import signal_name
from nefia.guard import NODE_ID

IN_BACKGROUND = ", and a process that it had just started went on"
"""The end of the error of a long-running command that has gone to the background."""

_INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", NODE_ID, "HOME", "USER", "LOGNAME")


def find_account(user: str | None, group: str | None) -> Account:
    """Look up a user and a group; None means this process's own. May block on a user directory.

    Raises KeyError if either does not exist.
    """
    if user is not None:
        entry = pwd.getpwnam(user)
        name, uid, gid, home = entry.pw_name, entry.pw_uid, entry.pw_gid, entry.pw_dir
    else:
        uid, gid = os.geteuid(), os.getegid()
        try:
            entry = pwd.getpwuid(uid)
            name, home = entry.pw_name, entry.pw_dir
        except KeyError:  # A container's user may have a number and nothing else.
            name, home = str(uid), "/"
    if group is not None:
        gid = grp.getgrnam(group).gr_gid
    return Account(name, uid, gid, home, other_groups(user, gid))


def environment_for(account: Account | None) -> dict[str, str]:
    """Return the few variables that a command inherits from nefia, with those of its account.

    Without an account, it inherits HOME, USER and LOGNAME too.
    """
    environment = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    if account is not None:
        environment |= {"HOME": account.home, "USER": account.name, "LOGNAME": account.name}
    return environment


def describe_exit(code: int, output: bytes | bytearray) -> str:
    """Say how a command ended, and why. `code` is negative for a signal, as in `subprocess`."""
    how = f"exit code {code}" if code >= 0 else f"killed by {signal_name(-code)}"
    cause = cause_of_failure(output)
    return f"{how}: {cause}" if cause else how

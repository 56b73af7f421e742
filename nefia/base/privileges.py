"""How a process that talks to the outside gives up its privileges."""

import ctypes
import os
import pwd
import signal

from nefia.base.linux import checked, signal_at_parents_death

# linux/prctl.h, linux/capability.h
_PR_SET_DUMPABLE = 4
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION_3 = 0x20080522
_CAPABILITY_WORDS = 6

_libc = ctypes.CDLL(None, use_errno=True)


def drop_privileges(account: pwd.struct_passwd | None) -> None:
    """Become `account` for good. None keeps the user, but not its capabilities. Raises OSError.

    Call it before a thread is started, since the kernel keeps most of this for each thread.
    """
    os.chdir("/")
    if account is not None:
        os.setgroups(())
        os.setresgid(account.pw_gid, account.pw_gid, account.pw_gid)
        os.setresuid(account.pw_uid, account.pw_uid, account.pw_uid)
        os.environ.update(HOME=account.pw_dir, USER=account.pw_name, LOGNAME=account.pw_name)
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    checked(_libc.capset(header, (ctypes.c_uint32 * _CAPABILITY_WORDS)()))
    checked(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    checked(_libc.prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0))  # Its memory holds keys and cookies.
    signal_at_parents_death(signal.SIGKILL)  # A new user resets it.

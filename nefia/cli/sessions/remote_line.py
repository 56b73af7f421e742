"""Builds what `nefia session exec` gives to ssh, so that no value of a session becomes code.

Three shells are involved on the host. sshd gives one line to the user's login shell, which may be
any shell, so that line only decodes a script for `sh`. The script changes the directory, and runs
the command in the session's shell. That shell leaves its last directory in a temporary file, which
none of the command's redirections can disturb. The script then reports the directory on stderr,
between two copies of a random marker.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from nefia.api.sessions import Session
from nefia.base.errors import InvalidArgument
from nefia.base.text import quoted

NO_DIRECTORY = b"!"
"""Is reported instead of a directory if the session's directory cannot be entered."""

_PLAIN_WORD = re.compile(r"[\w@+:,./-][\w@%+=:,./-]*", re.ASCII)
_NEEDS_ESCAPE = re.compile(rb"[^ -~]|['\\!%]")
"""Matches what some shell or printf would interpret between single quotes."""
_UNSAFE_NAME = re.compile(r"""^-|[\s'"`$;&<>|(){}*?!#]|\\$""")
"""ssh before 9.6 copies such names unquoted into a ProxyCommand, which runs on this machine."""

_RETURN = 'cd "$NEFIA_CWD" || exit 255; '
"""A shell's start-up file may have left the directory."""
_SAVE_DIRECTORY = '{ pwd >|"$NEFIA_CWD_FILE"; } 2>/dev/null'
_IN_FISH = 'function nefia_exit --on-event fish_exit; pwd >"$NEFIA_CWD_FILE"; end; '

_SCRIPT = """\
report() {{ printf '%s%s%s' {marker} "$1" {marker} >&2; }}
{enter} || {{ report {no_directory}; exit 255; }}
NEFIA_CWD_FILE=$(mktemp -p /dev/shm 2>/dev/null || mktemp 2>/dev/null || echo /dev/null)
export NEFIA_CWD_FILE NEFIA_CWD="$PWD"
set -- {shell}
case ${{1##*/}} in
    sh|ash|bash|dash|ksh*|mksh|zsh) "$1" -c {in_posix_shell} ;;
    fish) "$1" -c {in_fish} ;;
    *) "$1" -c {command} ;;
esac
set -- "$?" "$(cat "$NEFIA_CWD_FILE"; echo .)"
[ "$NEFIA_CWD_FILE" = /dev/null ] || rm -f "$NEFIA_CWD_FILE"
report "${{2%.}}"
exit "$1"
"""


def ssh_arguments(
    session: Session, words: Sequence[str], marker: str, ssh_config: str | None
) -> list[str]:
    """Return the whole command. Raises InvalidArgument for a host or user that is not safe."""
    for label, name in (("host", session.host), ("user", session.user)):
        if _UNSAFE_NAME.search(name):
            raise InvalidArgument(
                f"the session's {label} {quoted(name)} has a character that a shell or ssh would "
                "interpret",
                hint="use a plain name, which ssh's configuration can map to another",
            )
    # A terminal would mix stderr, and so the report, into stdout.
    arguments = ["ssh", "-T", "-o", "RemoteCommand=none"]
    if ssh_config is not None:
        arguments += ["-F", ssh_config]
    if session.user:
        arguments += ["-l", session.user]
    return [*arguments, "--", session.host, _for_any_shell(_script(session, words, marker))]


def _script(session: Session, words: Sequence[str], marker: str) -> str:
    command = words[0] if len(words) == 1 else " ".join(map(_word, words))
    # The trap sees an `exit`. The last commands see the end of a command that has its own trap.
    in_posix_shell = (
        f"{_RETURN}trap {_word(_SAVE_DIRECTORY)} EXIT; eval {_word(' ' + command)}; "
        f'{{ set +x -- "$?"; }} 2>/dev/null; {_SAVE_DIRECTORY}; exit "$1"'
    )
    directory = directory_of(session)
    return _SCRIPT.format(
        marker=_word(marker),
        enter=f"cd {_word(directory)}" if directory else "true",
        no_directory=_word(NO_DIRECTORY.decode()),
        shell=_word(session.shell) if session.shell else '"${SHELL:-sh}"',
        in_posix_shell=_word(in_posix_shell),
        in_fish=_word(_RETURN + _IN_FISH + command),
        command=_word(command),
    )


def directory_of(session: Session) -> str:
    """Return where the next command runs, or "" for the user's home directory."""
    path = os.path.join(session.root, session.cwd) if session.cwd else session.root
    # With a leading "./", cd neither searches CDPATH nor takes the path for an option.
    return os.path.join(".", path) if path else ""


def _word(text: str) -> str:
    """Quote for POSIX shells and fish, which differ about a backslash between single quotes."""
    if _PLAIN_WORD.fullmatch(text):
        return text
    return "'" + re.sub(r"['\\]", r"'\\\g<0>'", text) + "'"


def _for_any_shell(script: str) -> str:
    encoded = _NEEDS_ESCAPE.sub(lambda found: b"\\%03o" % ord(found[0]), os.fsencode(script))
    return f"""exec sh -c 'eval "$(printf "$1")"' sh '{encoded.decode()}'"""

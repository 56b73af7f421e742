"""Builds what `nefia session exec` gives to ssh, so that no value of a session becomes code.

Three shells are involved on the host. sshd gives one line to the user's login shell, which may be
any shell, so that line only decodes a script for `sh`. The script changes the directory, and runs
the command in the session's shell. That shell leaves its last directory in a temporary file, which
none of the command's redirections can disturb. The script then reports the directory on stderr,
between two copies of a random marker.

Each shell gets its script in the variable `_N`. As an argument, the script would make
`pgrep -f NAME` find that shell, and `pkill -f NAME` kill it.
"""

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

_LOGIN_SHELL = (
    '"$({ getent passwd "$USER" || grep "^$USER:" /etc/passwd; } 2>/dev/null '
    '| cut -d: -f7 | grep . || echo "${SHELL:-sh}")"'
)
"""A start-up file may export any SHELL, so that counts only for a user who is not listed."""
_DECODE = '_N=$(printf "$1"); export _N; exec sh -c "$2"'
_EVALUATE = 'eval "$_N"'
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
    sh|ash|bash|dash|ksh*|mksh|zsh) _N={in_posix_shell} "$1" -c 'eval "$_N"' ;;
    fish) _N={in_fish} "$1" -c 'eval $_N' ;;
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
    require_plain_name("the session's host", session.host)
    require_plain_name("the session's user", session.user)
    # A terminal would mix stderr, and so the report, into stdout.
    arguments = ["ssh", "-T", "-o", "RemoteCommand=none"]
    if ssh_config is not None:
        arguments += ["-F", ssh_config]
    if session.user:
        arguments += ["-l", session.user]
    return [*arguments, "--", session.host, for_any_shell(_script(session, words, marker))]


def require_plain_name(what: str, name: str) -> None:
    """Raise InvalidArgument for a host or user that is not safe to give to ssh."""
    if _UNSAFE_NAME.search(name):
        raise InvalidArgument(
            f"{what} {quoted(name)} has a character that a shell or ssh would interpret",
            hint="use a plain name, which ssh's configuration can map to another",
        )


def _script(session: Session, words: Sequence[str], marker: str) -> str:
    command = words[0] if len(words) == 1 else " ".join(map(word, words))
    # The trap sees an `exit`. The last commands see the end of a command that has its own trap.
    in_posix_shell = (
        f"unset _N; {_RETURN}trap {word(_SAVE_DIRECTORY)} EXIT; eval {word(' ' + command)}; "
        f'{{ set +x -- "$?"; }} 2>/dev/null; {_SAVE_DIRECTORY}; exit "$1"'
    )
    directory = directory_of(session)
    return _SCRIPT.format(
        marker=word(marker),
        enter=f"cd {word(directory)}" if directory else "true",
        no_directory=word(NO_DIRECTORY.decode()),
        shell=word(session.shell) if session.shell else _LOGIN_SHELL,
        in_posix_shell=word(in_posix_shell),
        in_fish=word(f"set -e _N; {_RETURN}{_IN_FISH}{command}"),
        command=word(command),
    )


def directory_of(session: Session) -> str:
    """Return where the next command runs, or "" for the user's home directory."""
    path = os.path.join(session.root, session.cwd) if session.cwd else session.root
    # With a leading "./", cd neither searches CDPATH nor takes the path for an option.
    return os.path.join(".", path) if path else ""


def word(text: str) -> str:
    """Quote for POSIX shells and fish, which differ about a backslash between single quotes."""
    if _PLAIN_WORD.fullmatch(text):
        return text
    return "'" + re.sub(r"['\\]", r"'\\\g<0>'", text) + "'"


def escaped(script: bytes) -> bytes:
    """Return one line that `printf` turns into the script, and that any shell can quote."""
    return _NEEDS_ESCAPE.sub(lambda found: b"\\%03o" % ord(found[0]), script)


def for_any_shell(script: str) -> str:
    """Return a line with which any login shell runs the script in `sh`."""
    line = escaped(os.fsencode("unset _N; " + script)).decode()
    return f"exec sh -c '{_DECODE}' sh '{line}' '{_EVALUATE}'"

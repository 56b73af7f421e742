"""Finds the socket of the daemon that a client should ask.

Parsing nefia.yaml costs more than all the rest of a quick command. So the file is not parsed if
it does not mention `state_dir`, or only in a line as plain as `state_dir: /srv/nefia`.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from nefia.api.sockets import SOCKET_NAME, SOCKET_VARIABLE
from nefia.base import places
from nefia.base.encodings import NotText, decode_text
from nefia.base.errors import InvalidConfiguration, Permission
from nefia.guard import OWN_SOCKET, OWN_WORKER_SOCKET, STATE_DIR

MAX_SEARCHED_BYTES = 64 * 1024
_MENTION = re.compile(r"state_dir|\\[xuU]|\\ *$", re.MULTILINE)
"""The key, or an escape with which a key in double quotes could spell it."""
_PLAIN = re.compile(
    r"""^state_dir: +(["']?)(?P<path>/[\w./-]*)\1(?: +#.*| *)$(?!\n\s)""", re.MULTILINE
)
"""An indented line after it could continue the value."""


def socket_for_client(*, state_dir: str | None = None, config: str | None = None) -> Path:
    """Return the socket of `--state-dir` or `--config`, or else `$NEFIA_SOCKET` or the default.

    A service that means no other daemon gets its own daemon's admin socket, or the workers' socket
    if it cannot use that.
    Raises what `state_dir_for_client` does.
    """
    if not (state_dir or config) and (named := os.environ.get(SOCKET_VARIABLE)):
        return Path(named)
    directory = state_dir_for_client(
        state_dir=state_dir, config=config, environ=os.environ, is_root=os.geteuid() == 0
    )
    admin = directory / SOCKET_NAME
    workers = os.environ.get(OWN_WORKER_SOCKET)
    own = os.environ.get(OWN_SOCKET)  # A container has none.
    if state_dir or config:
        return admin
    is_named = os.environ.get(STATE_DIR) or os.environ.get("NEFIA_CONFIG")
    is_in_use = os.path.isdir(directory) and not is_denied(str(admin))
    if str(admin) != own and (is_named or is_in_use):
        return admin
    if workers and (not own or is_denied(own)):
        return Path(workers)
    return Path(own) if own else admin


def is_denied(socket: str) -> bool:
    try:
        os.stat(socket)
    except OSError as error:  # A missing socket is that of a daemon which is restarting.
        return isinstance(error, PermissionError)
    return not os.access(socket, os.W_OK, effective_ids=True)


def state_dir_for_client(
    *, state_dir: str | None, config: str | None, environ: places.Environment, is_root: bool
) -> Path:
    """Return the state directory whose `admin.sock` a client should connect to.

    `config` is the value of `--config`. Only the file's `state_dir` matters, so an error elsewhere
    in it does not lock anyone out of the daemon. A user who has no state directory gets the
    system's. Raises InvalidConfiguration and Permission if the file cannot be found or parsed.
    """
    path = places.find_config(config, environ)
    if state_dir or environ.get("NEFIA_STATE_DIR"):
        return places.resolve_state_dir(state_dir, None, environ, is_root=is_root)
    is_named = bool(config or environ.get("NEFIA_CONFIG"))
    own = places.resolve_state_dir(None, None, environ, is_root=is_root)
    system = places.SYSTEM_STATE_DIR
    default = own if os.path.isdir(own) or not os.path.isdir(system) else system
    try:
        configured = _configured_state_dir(path, is_named=is_named) if path else None
    except InvalidConfiguration as error:
        # Do not guess: the default directory may belong to a different daemon.
        error.hint = (
            f"fix the file. To reach a running daemon meanwhile, add --state-dir {default}, or "
            "the file's state_dir if it has one"
        )
        raise
    return configured or default


def _configured_state_dir(path: Path, *, is_named: bool) -> Path | None:
    text = _without_comments(path)
    if text is not None:
        mentions = _MENTION.findall(text)
        if not mentions:
            return None
        if len(mentions) == 1 and (plain := _PLAIN.search(text)):
            return Path(plain["path"])
    from nefia.config.loader import read_state_dir

    try:
        return read_state_dir(path)
    except Permission:
        # The file is private, but a service's user may still use a socket.
        with suppress(OSError):
            pointed = Path(os.fsdecode(places.state_dir_pointer(path).read_bytes()))
            return None if pointed == places.SYSTEM_STATE_DIR else pointed
        if is_named:
            raise
        return None


def _without_comments(path: Path) -> str | None:
    """Return the file's text without blank and comment lines.

    None leaves a file that cannot be searched to the parser, which says what is wrong with it.
    """
    if not os.path.isfile(path):  # A pipe can be read only once.
        return None
    try:
        with path.open("rb") as file:
            content = file.read(MAX_SEARCHED_BYTES)
        lines = decode_text(content).splitlines()
    except OSError, NotText:
        return None
    if len(content) == MAX_SEARCHED_BYTES:
        return None
    return "\n".join(line for line in lines if line.strip() and not line.lstrip().startswith("#"))

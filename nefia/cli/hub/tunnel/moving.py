"""The last step of `nefia tunnel import` for the tunnel's own file, which loses the peers."""

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from nefia.base.atomic_files import write_atomically
from nefia.base.errors import NefiaError, Permission
from nefia.cli.config import config_to_push, push_of_file
from nefia.cli.framework import Setup
from nefia.cli.output import note
from nefia.config.service_files import is_inside
from nefia.config.tunnel.moved_peers import without_peers
from nefia.config.tunnel.references import tunnel_files
from nefia.config.tunnel.wg_quick import MOVED


def is_own_file(setup: Setup, file: Path, service: str) -> bool:
    """Return whether this node's nefia.yaml has `file` as that of the tunnel."""
    with suppress(NefiaError, OSError, KeyError):
        return file.samefile(tunnel_files(setup.load().services)[service])
    return False


def take_out(setup: Setup, file: Path, keys: Collection[str]) -> None:
    """Take the peers out of the file, on all servers if they have the same file."""
    path = Path(os.path.realpath(file))
    own_path = _as_configured(setup, path)
    may_push = _has_nothing_to_push(setup, own_path)
    try:
        text = without_peers(path.read_bytes().decode(errors="surrogateescape"), keys)
        content = text.encode(errors="surrogateescape")
        write_atomically(path, content, stat.S_IMODE(path.stat().st_mode), owner_of=path)
    except (OSError, ValueError) as error:
        raise Permission(
            f"the peers are imported, but cannot be taken out of {file}: "
            f"{getattr(error, 'strerror', None) or error}",
            changed=True,
            hint=f'run the command again as root, or replace each by a line "{MOVED} KEY"',
        ) from None
    note(f"Took {len(keys)} peers out of {file}. Only nefia tunnel remove revokes them now.")
    if may_push:
        push = push_of_file(setup, config_to_push(setup), own_path)
        with push.staged():
            push.install(push.check_quietly().result.version, "")
    elif setup.load().cluster.enabled:
        note("To give the other servers this file, run nefia config push, or copy it.")


def _as_configured(setup: Setup, real: Path) -> Path:
    """Return the path by which nefia.yaml names a tunnel's file, since that may be a link."""
    with suppress(NefiaError):
        for path in tunnel_files(setup.load().services).values():
            if Path(os.path.realpath(path)) == real:
                return Path(path)
    return real


def _has_nothing_to_push(setup: Setup, path: Path) -> bool:
    """Return whether a push is possible, and would change nothing that the operator has edited."""
    with suppress(NefiaError):
        config = config_to_push(setup)
        push = push_of_file(setup, config, path)
        with push.staged():
            checked = push.check_quietly().result
        is_equal = not any(checked.changes.values()) and not checked.unreachable
        return is_inside(config, path) and is_equal
    return False

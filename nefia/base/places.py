"""Where nefia.yaml and the state directory are. Every command needs that, but few need the schema.

The environment and whether the user is root are parameters, not read from the process.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TypeAlias

from nefia.base.errors import InvalidConfiguration

SYSTEM_CONFIG = Path("/etc/nefia/nefia.yaml")
SYSTEM_STATE_DIR = Path("/var/lib/nefia")
MEMBERS_FILE = "members.json"
"""The other members' addresses, in the state directory. The name is the format's version: another
format needs another name, such as `members.2.json`."""

Environment: TypeAlias = Mapping[str, str]


def find_config(explicit: str | None, environ: Environment) -> Path | None:
    """Return the first of `--config`, `$NEFIA_CONFIG`, the user's file and the system's file.

    Return None if there is none. Raises InvalidConfiguration if an explicitly named file is
    missing.
    """
    named = {"--config": explicit, "$NEFIA_CONFIG": environ.get("NEFIA_CONFIG") or None}
    for origin, text in named.items():
        if text is not None:
            if not os.path.exists(text):
                raise InvalidConfiguration(
                    f'there is no file "{text}", which {origin} names',
                    hint="correct the path, or write the file",
                )
            return Path(text)
    places = (_user_config(environ), SYSTEM_CONFIG)
    return next((path for path in places if os.path.exists(path)), None)


def place_of_config(explicit: str | None, environ: Environment, *, is_root: bool) -> Path:
    """Return where to create a new nefia.yaml so that `find_config` finds it."""
    named = explicit or environ.get("NEFIA_CONFIG")
    if named:
        return Path(named).absolute()
    return SYSTEM_CONFIG if is_root else _user_config(environ)


def require_config(explicit: str | None, environ: Environment) -> Path:
    """Like `find_config`, but raise InvalidConfiguration if there is no file."""
    path = find_config(explicit, environ)
    if path is None:
        raise InvalidConfiguration(
            "there is no nefia.yaml: --config and $NEFIA_CONFIG name none, and neither "
            f"{_user_config(environ)} nor {SYSTEM_CONFIG} exists",
            hint=f"write {SYSTEM_CONFIG}, or name another file with --config",
        )
    return path


def resolve_state_dir(
    option: str | None, configured: Path | None, environ: Environment, *, is_root: bool
) -> Path:
    """Return the first of `--state-dir`, `$NEFIA_STATE_DIR`, `state_dir` and the default."""
    named = option or environ.get("NEFIA_STATE_DIR")
    if named:
        return Path(named).absolute()
    if configured:
        return configured
    return (
        SYSTEM_STATE_DIR if is_root else _xdg(environ, "XDG_STATE_HOME", ".local/state") / "nefia"
    )


def state_dir_pointer(config: Path) -> Path:
    """Return the file in which the daemon names its state directory, for the users who may not
    read `config`."""
    return config.with_name(f".{config.name}.state-dir")


def _user_config(environ: Environment) -> Path:
    return _xdg(environ, "XDG_CONFIG_HOME", ".config") / "nefia" / "nefia.yaml"


def _xdg(environ: Environment, variable: str, below_home: str) -> Path:
    base = Path(environ.get(variable, ""))
    # The XDG specification says to ignore a relative path.
    if base.is_absolute():
        return base
    return Path(environ.get("HOME") or os.path.expanduser("~")) / below_home

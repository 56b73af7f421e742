"""Finds nefia.yaml and the state directory, and loads the file into a `Config`.

The environment and whether the user is root are parameters, not read from the process.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias, TypeVar

from nefia.base.errors import InvalidConfiguration, Permission
from nefia.config.report import Report
from nefia.config.schema.keys import Items, Section, Variants, settings_of
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.top_level import (
    KINDS,
    ClusterConfig,
    Config,
    HttpConfig,
    PeerConfig,
    RaftConfig,
    WorkerSocketConfig,
)

if TYPE_CHECKING:
    from nefia.config.parsing.reader import Values

SYSTEM_CONFIG = Path("/etc/nefia/nefia.yaml")
SYSTEM_STATE_DIR = Path("/var/lib/nefia")

Environment: TypeAlias = Mapping[str, str]
T = TypeVar("T")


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


def _user_config(environ: Environment) -> Path:
    return _xdg(environ, "XDG_CONFIG_HOME", ".config") / "nefia" / "nefia.yaml"


def _xdg(environ: Environment, variable: str, below_home: str) -> Path:
    base = Path(environ.get(variable, ""))
    # The XDG specification says to ignore a relative path.
    if base.is_absolute():
        return base
    return Path(environ.get("HOME") or os.path.expanduser("~")) / below_home


def load(path: Path, *, state_dir: str | None, environ: Environment, is_root: bool) -> Config:
    """Read and validate the file at `path`. `state_dir` is the value of `--state-dir`.

    Raises InvalidConfiguration with all errors at once, and Permission if the file is unreadable.
    """
    from nefia.config.parsing.reader import read_file
    from nefia.config.validation.checks import check

    report = Report(path)
    values = read_file(path, report)
    config = _build(values, path, state_dir, environ, is_root)
    check(config, report, is_root=is_root)
    if report.mistakes:
        raise report.error()
    return config


def state_dir_for_client(
    *, state_dir: str | None, config: str | None, environ: Environment, is_root: bool
) -> Path:
    """Return the state directory whose `admin.sock` a client should connect to.

    `config` is the value of `--config`. Only the file's `state_dir` matters, so an error elsewhere
    in it does not lock anyone out of the daemon. A user who has no state directory gets the
    system's. Raises InvalidConfiguration and Permission if the file cannot be found or parsed.
    """
    path = find_config(config, environ)
    if state_dir or environ.get("NEFIA_STATE_DIR"):
        return resolve_state_dir(state_dir, None, environ, is_root=is_root)
    is_named = bool(config or environ.get("NEFIA_CONFIG"))
    own = resolve_state_dir(None, None, environ, is_root=is_root)
    default = own if os.path.isdir(own) or not os.path.isdir(SYSTEM_STATE_DIR) else SYSTEM_STATE_DIR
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
    from nefia.config.parsing.reader import read_file

    report = Report(path)
    try:
        configured: Path | None = read_file(path, report).get("state_dir")
    except Permission:
        # /etc/nefia/nefia.yaml may be readable only by root while a group may use the socket.
        if is_named:
            raise
        return None
    if report.is_faulty("state_dir"):
        raise report.error()
    return configured


def _build(
    values: Values, path: Path, option: str | None, environ: Environment, is_root: bool
) -> Config:
    """Build a `Config`. Invalid and absent values get their default, or are empty without one."""
    state_dir = resolve_state_dir(option, values.get("state_dir"), environ, is_root=is_root)
    cluster = values.get("cluster", {})
    raft = cluster.get("raft", {})
    no_peer = {"id": "", "address": ""}
    arguments = {
        "data_dir": cluster.get("data_dir") or state_dir / "cluster",
        "peers": tuple(PeerConfig(**no_peer | peer) for peer in cluster.get("peers", ())),
        "raft": RaftConfig(**raft, names_snapshot_threshold="snapshot_threshold" in raft),
    }
    made: Values = {
        "path": path,
        "state_dir": state_dir,
        "cluster": ClusterConfig(**cluster | arguments),
        "http": HttpConfig(**values.get("http", {})),
        "worker_socket": WorkerSocketConfig(**values.get("worker_socket", {})),
        "services": tuple(_services(values.get("services", ()))),
    }
    return Config(**values | made)


def _services(sections: Iterable[Values]) -> Iterator[ServiceBase]:
    """Build the services. An invalid one, already reported, becomes a placeholder with its name."""
    for values in sections:
        of = KINDS.get(values.get("kind", ""))
        service = None if of is None else _build_section(of, values)
        yield service or ServiceBase(name=values.get("name", ""))


def _build_section(of: type[T], values: Values) -> T | None:
    """Build an `of` with its nested sections, or return None if a required key is missing."""
    arguments = dict(values)
    for name, setting in settings_of(of).items():
        if name not in values:
            if setting.default is None:
                return None
            continue
        match setting.kind:
            case Section(inner):
                arguments[name] = _build_section(inner, values[name])
            case Items(inner):
                arguments[name] = _build_all((inner, each) for each in values[name])
            case Variants(by, classes):
                kinds = [classes.get(each.get(by, "")) for each in values[name]]
                arguments[name] = _build_all(zip(kinds, values[name], strict=True))
            case _:
                continue
        if arguments[name] is None:
            return None
    return of(**arguments)


def _build_all(items: Iterable[tuple[type[object] | None, Values]]) -> tuple[object, ...] | None:
    made = tuple([None if of is None else _build_section(of, values) for of, values in items])
    return None if None in made else made

"""Loads nefia.yaml into a `Config`.

The environment and whether the user is root are parameters, not read from the process.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

from attrs import evolve

from nefia.base.places import Environment, resolve_state_dir
from nefia.config.queue_worker import with_workers_timeout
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
lazy from nefia.config.confinement import with_development_mark
lazy from nefia.config.parsing.reader import Values, parse_text, read_file
lazy from nefia.config.schema.services import ServiceConfig
lazy from nefia.config.validation.checks import check


def load(
    path: Path,
    *,
    state_dir: str | None,
    environ: Environment,
    is_root: bool,
) -> Config:
    """Read and validate the file at `path`. `state_dir` is the value of `--state-dir`.

    Raises InvalidConfiguration with all errors at once, and Permission if the file is unreadable.
    """
    report = Report(path)
    values = read_file(path, report)
    config = with_development_mark(_build(values, path, state_dir, environ, is_root))
    check(config, report, is_root=is_root)
    if report.mistakes:
        raise report.error()
    return config


def load_unchecked(
    path: Path, *, state_dir: str | None, environ: Environment, is_root: bool
) -> Config:
    """Like `load`, but for a file that today's rules may refuse, such as one from an old backup.

    Only the node's identity and its directories are sure to be right. Start no service from it.
    """
    report = Report(path)
    values = read_file(path, report)
    if any(map(report.is_faulty, ("state_dir", "cluster.data_dir", "cluster.node_id"))):
        raise report.error()
    return _build(values, path, state_dir, environ, is_root)


def services_in_text(config: Config, text: str) -> tuple[ServiceConfig, ...]:
    """Return the services that this node would have with this nefia.yaml. They are not checked.

    Raises InvalidConfiguration if the text is not YAML.
    """
    assert config.path is not None
    values = parse_text(text, Report(config.path))
    services: Values = {"services": tuple(_services(values.get("services", ())))}
    return with_development_mark(evolve(config, **services)).services


def read_state_dir(path: Path) -> Path | None:
    """Return the file's `state_dir`, whatever is wrong with its other keys.

    Raises InvalidConfiguration and Permission.
    """
    report = Report(path)
    configured: Path | None = read_file(path, report).get("state_dir")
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
        "names_tls_enabled": "tls_enabled" in cluster,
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
        if service is None:
            yield ServiceBase(name=values.get("name", ""))
        elif service.is_worker and "stop_timeout" not in values:
            yield with_workers_timeout(service.with_own_limits(values))
        else:
            yield service.with_own_limits(values)


def _build_section[T](of: type[T], values: Values) -> T | None:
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

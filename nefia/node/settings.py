"""The part of the configuration that a node needs, and its digests for detecting drift.

There is one digest for each key of nefia.yaml that should be equal on all nodes, and one for each
file that the services use. `monitors.config_drift` compares them with the other members' digests.
"""

import os
import secrets
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from attrs import evolve, field, frozen

from nefia.base.errors import Permission
from nefia.base.memory import usable_bytes
from nefia.base.scripts import head_of
from nefia.base.secret_files import clean_pem
from nefia.config import Config, PeerConfig, RaftConfig, ServiceConfig, edits, units
from nefia.config.compared import ELF, is_compared, is_of_distribution, real_paths
from nefia.config.files.data import DataRules
from nefia.config.files.named import with_named_files
from nefia.config.files.reading import digests_under
from nefia.config.files.scans import one_look
from nefia.config.files.users import lineage
from nefia.config.kinds import kind_of
from nefia.config.queue_worker import compared_stop_timeout, launcher_of_worker
from nefia.config.schema.keys import values_of
from nefia.config.schema.service_base import AUTO, RETRY
from nefia.config.schema.top_level import SNAPSHOT_THRESHOLD
from nefia.config.service_files import directory_of, files_in_keys, files_of, is_inside
from nefia.config.service_graph import graph_of
from nefia.config.tunnel.wg_quick import MAX_FILE_BYTES
from nefia.config.validation.programs import CODE_KEYS, Argument, programs_run_by
from nefia.node.monitors.applied_files import read_applied
from nefia.raft.priority import DEFAULT_PRIORITY
from nefia.raft.timing import Options
from nefia.state.codec import FEATURES
from nefia.state.commands import DEFAULT_RETENTION, SetRetention
from nefia.tls.keystore import OPERATOR_PIN, write_file

DIGEST_BYTES = 8
KEY_NAME = "settings.key"
"""The file in the state directory with `Settings.digest_key`."""
KEY_BYTES = 32
PIN = "operator key"
"""The name under which the pinned operator key is among the digests."""
IMAGE = "the image "
"""How the name of a container image begins among the digests."""
MAX_LOG_BYTES = 64 * 1024 * 1024
"""The limit on the trailing log kept before a snapshot, and on the log after it unless the state is
larger."""


class PathDigest(str):
    """The digest of a path, which a push and `join` rewrite for each node's directory."""


class SecretDigest(str):
    """The digest of what may hold a secret. Guesses can be tested against it, so it never leaves
    this node as it is."""


class FileDigest(SecretDigest):
    """The digest of a file, whose key is its absolute path."""

    is_pushed = True
    """`nefia config push` copies this file."""
    is_code = False
    """It says what a service runs. No planned move goes to a node that has another version."""


@frozen
class SnapshotSettings:
    """When snapshots are taken and how much is kept. Times are seconds."""

    retain: int = 2
    threshold: int | None = None
    """None unless the operator has set `snapshot_threshold`."""
    interval: float = 120.0
    trailing_logs: int = 10240
    max_log_bytes: int = MAX_LOG_BYTES
    max_work: int = 400_000
    """Changes of tasks. A task is changed three times, and so many take a few seconds to replay."""

    @classmethod
    def of(cls, raft: RaftConfig) -> SnapshotSettings:
        is_set = raft.names_snapshot_threshold or raft.snapshot_threshold != SNAPSHOT_THRESHOLD
        return cls(
            retain=raft.snapshot_retain,
            threshold=raft.snapshot_threshold if is_set else None,
            interval=raft.snapshot_interval,
            trailing_logs=raft.trailing_logs,
        )


@frozen
class Settings:
    """A node's settings. Durations are in seconds."""

    address: str
    peers: tuple[PeerConfig, ...]
    options: Options
    apply_timeout: float
    max_pool: int
    transport_timeout: float
    former_members: frozenset[str] = frozenset()
    """See `PeerProber.former`."""
    snapshots: SnapshotSettings = field(factory=SnapshotSettings)
    config_digests: Mapping[str, str] = field(factory=dict)
    """The result of `config_digests`."""
    digest_key: bytes = field(default=b"", repr=False)
    """This node's own key for its digest of all secrets."""
    applied_files: Mapping[str, str] = field(factory=dict, repr=False)
    """The digests of the files that an earlier daemon has applied."""
    dead_peer_cleanup: float | None = None
    require_names: bool = True
    """The value of `tls_require_names`."""
    features: int = FEATURES
    """The newest feature level that this program supports."""
    retention: SetRetention = DEFAULT_RETENTION
    priority: int = DEFAULT_PRIORITY
    state_limit: int | None = None
    """The `state_limit` of nefia.yaml in bytes, if it has one."""
    memory: Callable[[], int | None] = lambda: None
    """Returns the bytes of memory that this process may use, if that is known."""

    @classmethod
    def of(cls, config: Config) -> Settings:
        """Blocks, since it reads the services' files and may write `KEY_NAME`."""
        cluster = config.cluster
        raft = config.cluster.raft
        return cls(
            address=cluster.advertise_addr,
            peers=cluster.peers if cluster.enabled else (),
            options=Options(
                heartbeat_timeout=raft.heartbeat_timeout,
                election_timeout=raft.election_timeout,
                leader_lease=raft.leader_lease,
                may_lead=cluster.may_lead,
            ),
            apply_timeout=raft.apply_timeout,
            max_pool=raft.max_pool,
            transport_timeout=raft.transport_timeout,
            snapshots=SnapshotSettings.of(raft),
            config_digests=config_digests(config),
            digest_key=_digest_key(config.state_dir / KEY_NAME) if cluster.enabled else b"",
            applied_files=read_applied(config.state_dir) if cluster.enabled else {},
            dead_peer_cleanup=cluster.dead_peer_cleanup,
            require_names=cluster.tls_require_names,
            priority=config.priority,
            state_limit=config.state_limit,
            memory=usable_bytes,
            retention=_retention_of(config),
        )


def _retention_of(config: Config) -> SetRetention:
    session_gc_ms = config.session_gc_interval_minutes * 60_000
    if config.task_retention is None:
        return SetRetention(DEFAULT_RETENTION.task_retention_ms, session_gc_ms, is_upper_bound=True)
    return SetRetention(round(config.task_retention * 1000), session_gc_ms)


def _digest_key(path: Path) -> bytes:
    """Return the saved key, or a new one. With another key, the configuration counts as changed."""
    with suppress(OSError):
        if len(key := path.read_bytes()) == KEY_BYTES:
            return key
    key = secrets.token_bytes(KEY_BYTES)
    with suppress(Permission):
        write_file(path, key, 0o600)
    return key


def config_digests(config: Config) -> dict[str, str]:
    """Return a digest for each setting that should be equal on all nodes.

    These are the keys below `raft:` and `services:`, and the contents of the services' files.
    """
    values = dict(values_of(config.cluster.raft, "cluster.raft."))
    for number, service in enumerate(config.services):
        prefix = f"services[{number}]."
        found = values_of(service, prefix)
        per_node = tuple(f"].{key}" for key in service.per_node)
        values |= {key: value for key, value in found if not key.endswith(per_node)}
        # Earlier versions have the default `retry`, and a rolling upgrade must show no drift. So
        # `auto` is compared as `retry`, and under a key of its own.
        is_auto = service.on_failure in (AUTO, None)
        values[f"{prefix}on_failure is auto"] = is_auto
        if is_auto:
            values[f"{prefix}on_failure"] = RETRY
        if service.is_worker:  # Its default is `auto` for 0.10.0, which ignores this key.
            values[f"{prefix}on_failure is the default"] = service.on_failure is None
        compared = {**compared_stop_timeout(service), **kind_of(service).compared_as}
        values |= {prefix + key: value for key, value in compared.items()}
        values[f"{prefix}start_timeout is its own"] = bool(service.own_start_seconds)
        values[f"{prefix}stop_timeout is its own"] = bool(service.own_stop_seconds)
    digests = {key: _digest_of_setting(value) for key, value in values.items()}
    return digests | file_digests(config)


def _digest_of_setting(value: object) -> str:
    digest = digest_of(value)
    if isinstance(value, Path):
        return PathDigest(digest)
    return SecretDigest(digest) if _may_be_secret(value) else digest


def _may_be_secret(value: object) -> bool:
    """Variables, commands, headers, payloads and URLs can all hold a token."""
    if isinstance(value, str):
        return "://" in value
    return bool(value) and not isinstance(value, int | float)


@one_look()
def file_digests(config: Config) -> dict[str, str]:
    """Return a digest of each file of the services by its absolute path, of each container
    image, and of the `PIN`.

    `config.compared` says which files are left out. This blocks for as long as the disk stalls.
    """
    files = (path for each in config.services for path in kind_of(each).script_files.values())
    scripts = {os.path.abspath(path): digest_of(_content(path)) for path in files}
    for service in config.services:
        scripts |= script_digests(service)
    copied = {os.path.abspath(path): digest_of(_content(path)) for path in _copied_files(config)}
    rules = DataRules.of(config.services)
    trees = {
        path: digest.hex()
        for each in (with_named_files(service, config) for service in config.services)
        for path, digest in digests_under(rules, each.all_files).items()
    }
    tops = {lineage(tree)[0] for tree in trees}
    code = {path: it for each in config.services for path, it in _code_digests(each).items()}
    data = real_paths(place for each in config.services for place in each.declared.places)
    named = {path: it for path, it in (code | scripts).items() if is_compared(path, data)}
    digests: dict[str, str] = {}
    for path, text in (named | copied | trees).items():
        digest = FileDigest(text)
        is_listed = not tops.isdisjoint(lineage(path))
        digest.is_pushed = is_listed or (config.path is not None and is_inside(config, Path(path)))
        digest.is_code = path in code
        digests[path] = digest
    for service in config.services if config.cluster.may_lead else ():
        for key, text in _edit_digests(service, config.services).items():
            digest = FileDigest(text)
            digest.is_pushed = False
            digest.is_code = True
            digests[key] = digest
        for name, value in kind_of(service).images():
            digests[IMAGE + name] = SecretDigest(digest_of(value))
    if config.path is not None and config.cluster.tls_enabled:
        pin = _content(directory_of(config) / OPERATOR_PIN)
        digests[PIN] = digest_of(clean_pem(pin).split()) if pin else ""
    return digests


def file_keys(config: Config, names: Collection[str]) -> set[str]:
    """Return the keys of `file_digests` for the files and the services with these names. Blocks."""
    keys = {*filter(os.path.isabs, names)}
    named = tuple(each for each in config.services if each.name in names)
    if named:
        of_no_service = file_digests(evolve(config, services=()))
        keys |= file_digests(evolve(config, services=named)).keys() - of_no_service.keys()
    for service in named:
        keys |= {f"{path}/" for path in graph_of(config.services).files_used_by(service)}
    return keys


def _copied_files(config: Config) -> list[Path]:
    """Return the files that `join` copies.

    A TLS certificate or key that no push writes is left out, since each node may have its own.
    """
    if config.path is None:
        return files_in_keys(config.services)
    values = (pair for service in config.services for pair in values_of(service))
    tls = [value for key, value in values if key in ("tls_cert_file", "tls_key_file")]
    return [path for path in files_of(config) if path not in tls or is_inside(config, path)]


def script_digests(service: ServiceConfig, keys: Container[str] | None = None) -> dict[str, str]:
    """Return a digest of each script that these keys of one service run."""
    data = real_paths(service.declared.places)
    # Each installation's launcher names its own environment, so it differs between the nodes.
    launcher = launcher_of_worker(service)
    paths = []
    for program in programs_run_by(service):
        path = program.path() or ""
        is_wanted = (keys is None or program.key in keys) and program.word != launcher
        if is_wanted and os.path.isabs(path) and not is_of_distribution(path):
            may_be_output = isinstance(program.word, Argument) and not is_compared(path, data)
            if not may_be_output or head_of(Path(path), len(b"#!")) == b"#!":
                paths.append(path)
    if directory := service.directory_for("run"):
        # A standby may not have the directory mounted. A file that only one side has is no drift.
        paths = [it for it in paths if os.path.exists(it) or not Path(it).is_relative_to(directory)]
    return {path: digest_of(_content(Path(path))) for path in paths}


def _code_digests(service: ServiceConfig) -> dict[str, str]:
    """Return the part of `file_digests` for the files that say what one service runs."""
    # A missing directory may be on a volume that only the leader mounts.
    paths = [it for it in kind_of(service).code_files() if Path(it).resolve().parent.is_dir()]
    found = {path: digest_of(_content(Path(path))) for path in paths}
    for unit in service.units:
        # A file that only one node has is no drift, but a further drop-in must be.
        found[f"{units.DROP_INS / unit}.d"] = digest_of(units.drop_ins_of(unit))
    return found | script_digests(service, CODE_KEYS)


def unit_digests(service: ServiceConfig, services: Iterable[ServiceConfig]) -> dict[str, str]:
    """Return the digests of the code and the configuration that a unit would start with."""
    code = {path: it for path, it in _code_digests(service).items() if is_compared(path)}
    return code | _edit_digests(service, services)


def _edit_digests(service: ServiceConfig, services: Iterable[ServiceConfig]) -> dict[str, str]:
    """Return the part of `file_digests` for the configuration of one service's units."""
    if not service.units:
        return {}
    left_out = real_paths(it for each in services for it in (*each.declared.places, *each.files))
    return {key: it for unit in service.units for key, it in edits.digests(unit, left_out).items()}


def _content(path: Path) -> bytes | None:
    """Return the bytes to compare, or None if unreadable. All compiled binaries count as equal."""
    with suppress(OSError):  # The service that needs the file reports the error.
        if path.is_file():
            with path.open("rb") as file:
                first = file.read(len(ELF))
                return first if first == ELF else first + file.read(MAX_FILE_BYTES)
    return None


def digest_of(value: object) -> str:
    return blake2b(repr(value).encode(), digest_size=DIGEST_BYTES).hexdigest()

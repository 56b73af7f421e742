"""The top-level keys of nefia.yaml, and its `cluster:` and `http:` sections.

These classes are the only definition of the keys: the parser, the checks and
docs/reference/configuration.md are all derived from them.
"""

import re
from pathlib import Path

from attrs import field, frozen

from nefia.base.text import InvalidValue
from nefia.config.schema.grants import PREFIXES, QUEUES
from nefia.config.schema.keys import (
    BIND_ADDRESS,
    BOOLEAN,
    DIAL_ADDRESS,
    NODE_ID,
    PATH,
    TEXT,
    Items,
    Kind,
    Scalar,
    Section,
    Texts,
    Variants,
    described,
    duration,
    optional,
    setting,
    shown,
    size,
    whole_number,
)
from nefia.config.schema.services import KINDS as KINDS
from nefia.config.schema.services import ServiceConfig as ServiceConfig
from nefia.raft.priority import DEFAULT_PRIORITY, MAX_PRIORITY, MIN_PRIORITY
from nefia.tls.keystore import TlsFiles
lazy from nefia.api.remarks import MachineFault, Notice, StatusWarning, declared

MAX_SERVICES = 128
MAX_PEERS = 100
MAX_HOST_NAMES = 100
SHORTEST = "10ms"
"""With shorter timeouts, an ordinary machine's scheduling delays would cause elections."""
LONGEST_ELECTION = "1m"
LONGEST_TIMEOUT = "10m"
LONGEST_INTERVAL = "24h"
SHORTEST_CLEANUP = "1m"
LONGEST_CLEANUP = "8760h"
MAX_SNAPSHOTS = 100
SNAPSHOT_THRESHOLD = 8192
MAX_ENTRIES = 1_000_000_000_000
MAX_CONNECTIONS_PER_PEER = 16
MAX_SESSION_MINUTES = 366 * 24 * 60
SHORTEST_RETENTION = "1m"
LONGEST_RETENTION = "8760h"
SMALLEST_STATE_LIMIT = "1MiB"
LARGEST_STATE_LIMIT = "1TiB"

_HOST_NAME = re.compile(r"([\w-]+\.)*[\w-]+\.?", re.ASCII)
_ELECTION = duration(SHORTEST, LONGEST_ELECTION)
_TIMEOUT = duration(SHORTEST, LONGEST_TIMEOUT)
_INTERVAL = duration(SHORTEST, LONGEST_INTERVAL)
_ENTRIES = whole_number(1, MAX_ENTRIES)
_MINUTES = whole_number(1, MAX_SESSION_MINUTES)
_OPTIONAL_PATH = optional(PATH, absent=None)


@frozen(kw_only=True)
class RaftConfig:
    """The `cluster.raft` section. Durations are in seconds."""

    apply_timeout: float = setting(
        _TIMEOUT, "10s", "How long a write may take to be committed and applied."
    )
    leader_lease: float = setting(
        _ELECTION,
        "500ms",
        "How long the leader's lease lasts. A leader that has not heard from a quorum for this "
        "long steps down and stops its services, which prevents split brain. Must be shorter "
        "than `heartbeat_timeout`.",
    )
    heartbeat_timeout: float = setting(
        _ELECTION,
        "1s",
        "A follower that has not heard from the leader for this long starts an election. It sets "
        "the failover time after a power loss or a network partition. At most `election_timeout`.",
    )
    election_timeout: float = setting(
        _ELECTION, "1s", "A candidate that has not won an election after this long starts another."
    )
    snapshot_retain: int = setting(
        whole_number(1, MAX_SNAPSHOTS), 2, "The number of snapshots to keep."
    )
    snapshot_threshold: int = setting(
        _ENTRIES,
        SNAPSHOT_THRESHOLD,
        "The number of new log entries after which a snapshot is taken. **Writing the default "
        "differs from leaving the key out**: without it, the number [rises with the state's size]"
        "(../design/resources.md#automatic-snapshots).",
    )
    names_snapshot_threshold: bool = field(default=False, eq=False)
    """True if the file has that key, even with the default value. This is not a key itself."""
    snapshot_interval: float = setting(
        _INTERVAL, "120s", "How often `snapshot_threshold` is checked."
    )
    trailing_logs: int = setting(
        _ENTRIES,
        10240,
        "The number of log entries to keep before a snapshot, so that a slow follower can "
        "catch up.",
    )
    max_pool: int = setting(
        whole_number(1, MAX_CONNECTIONS_PER_PEER),
        3,
        "The maximum number of lasting connections to each peer.",
    )
    transport_timeout: float = setting(
        _TIMEOUT, "10s", "A connection that makes no progress for this long is closed."
    )


@frozen(kw_only=True)
class PeerConfig:
    id: str = field(metadata=described(NODE_ID, None, "The peer's `node_id`."))
    address: str = field(
        metadata=described(DIAL_ADDRESS, None, "The peer's `advertise_addr`, as `host:port`.")
    )


@frozen(kw_only=True)
class ClusterConfig:
    """The `cluster:` section. The id and the addresses can be "" only if `enabled` is false."""

    enabled: bool = setting(
        BOOLEAN,
        False,
        "Run this node in a cluster. If false, the daemon runs the services alone, without "
        "failover. Required if the section has any other key, or if the machine has a member's "
        "data.",
    )
    node_id: str = setting(
        optional(NODE_ID, absent=""),
        "",
        "The node's name, unique in the cluster: 1 to 63 letters, digits, dots, hyphens and "
        "underscores, starting with a letter or digit. Required if `enabled`.",
    )
    bind_addr: str = setting(
        optional(BIND_ADDRESS, absent=""),
        "",
        "The `host:port` on which this node listens for the other nodes, on both TCP and UDP. "
        "Use `0.0.0.0:9700` or `[::]:9700` for all addresses. Required if `enabled`.",
    )
    advertise_addr: str = setting(
        optional(DIAL_ADDRESS, absent=""),
        "",
        "The address at which the other nodes reach this one: `host:port`, `1.2.3.4:port` or "
        "`[IPv6]:port`. A name is resolved for each new connection; if that fails, its last "
        "address is used. Required if `enabled`.",
    )
    data_dir: Path = field(
        metadata=described(
            _OPTIONAL_PATH,
            "",
            "The directory for the Raft log and snapshots. Empty: `<state-dir>/cluster`.",
        )
    )
    peers: tuple[PeerConfig, ...] = field(
        default=(),
        metadata=described(
            Items(PeerConfig, MAX_PEERS),
            "",
            "Other nodes through which this one can find its cluster. Listing a node does not "
            "make it a member: use `nefia cluster add-peer`.",
        ),
    )
    tls_enabled: bool = setting(
        BOOLEAN,
        False,
        "Use mutual TLS (mTLS) between nodes. Must be equal on all nodes, and requires the three "
        "files below. **Writing the default differs from leaving the key out**: without it, "
        "[public addresses](../operate/certificates.md#public-addresses) are refused.",
    )
    names_tls_enabled: bool = field(default=False, eq=False)
    """True if the file has that key, even with the default value. This is not a key itself."""
    tls_cert_file: Path | None = setting(
        _OPTIONAL_PATH,
        "",
        "The node's certificate in PEM, with any intermediate CA certificates.",
    )
    tls_key_file: Path | None = setting(
        _OPTIONAL_PATH,
        "",
        "The certificate's private key in PEM. Other users must not be able to read it.",
    )
    tls_ca_file: Path | None = setting(
        _OPTIONAL_PATH,
        "",
        "The certificate, in PEM, of the CA that signed all node certificates. The file may "
        "hold several CAs.",
    )
    tls_require_names: bool = setting(
        BOOLEAN,
        True,
        "Once every member has presented a certificate that names its node id, reject "
        "certificates that name none. `false` accepts them from the CA, and logs a warning at "
        "each start.",
    )
    tls_auto_renew: bool = setting(
        BOOLEAN,
        True,
        "Renew a certificate from nefia's own CA at half of its life, through the member that has "
        "the CA key. `false` suits a CA key that is kept offline: status then does not ask for it.",
    )
    may_lead: bool = setting(
        BOOLEAN,
        True,
        "`false` makes this node a witness. It votes and stores the log but runs no services. It "
        "leads only when no other node can, and then transfers leadership at once.",
    )
    dead_peer_cleanup: float | None = setting(
        optional(duration(SHORTEST_CLEANUP, LONGEST_CLEANUP), absent=None),
        "",
        "The leader removes a member that has been unreachable for this long, provided that "
        "three voters remain and the quorum is kept. Empty: members are never removed "
        "automatically.",
    )
    raft: RaftConfig = field(
        factory=RaftConfig,
        metadata=described(
            Section(RaftConfig), "", "Raft's timeouts and limits. Every key has a default."
        ),
    )

    @property
    def refuses_public_addresses(self) -> bool:
        return self.enabled and not (self.tls_enabled or self.names_tls_enabled)


def tls_files(cluster: ClusterConfig) -> TlsFiles:
    """Return the mTLS files of a validated configuration that has `tls_enabled`."""
    assert cluster.tls_cert_file is not None, "the configuration was validated"
    assert cluster.tls_key_file is not None
    assert cluster.tls_ca_file is not None
    return TlsFiles(cluster.tls_cert_file, cluster.tls_key_file, cluster.tls_ca_file)


def _host_name(raw: Scalar) -> str:
    if not isinstance(raw, str) or not _HOST_NAME.fullmatch(raw):
        raise InvalidValue(
            f"{shown(raw)} is not a host name; write one without a scheme, port or wildcard, such "
            'as "node-1.example.org". IP addresses are always accepted'
        )
    return raw.lower().removesuffix(".")


@frozen(kw_only=True)
class HttpConfig:
    listen: str | None = setting(
        optional(BIND_ADDRESS, absent=None),
        "",
        "The `host:port` for the status page, health endpoints and Prometheus metrics. It has no "
        "encryption or authentication, so keep it on loopback or a trusted network. Empty: off.",
    )
    hosts: tuple[str, ...] = field(
        default=(),
        metadata=described(
            Texts(Kind("host name", _host_name), MAX_HOST_NAMES),
            "",
            "More [names under which the status page answers]"
            "(../operate/monitoring.md#http-endpoints), besides IP addresses and this machine's "
            "own. Empty: `/metrics` answers under any name, as the probes always do.",
        ),
    )


@frozen(kw_only=True)
class WorkerSocketConfig:
    """The `worker_socket:` section. The socket exists only while it grants a queue or keys."""

    claim: tuple[str, ...] = field(
        default=(),
        metadata=described(
            QUEUES, "", "The queues whose tasks a client may claim, extend, finish and read."
        ),
    )
    push: tuple[str, ...] = field(
        default=(),
        metadata=described(
            QUEUES, "", "The queues to which a client may push, and whose tasks it may read."
        ),
    )
    kv: tuple[str, ...] = field(
        default=(),
        metadata=described(
            PREFIXES,
            "",
            "A client may read, write and list the keys that begin with one of these texts.",
        ),
    )
    group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "A Unix group that may use the socket (mode 0660). Empty: only the daemon's user may.",
    )
    directory: Path = setting(
        PATH,
        "/run/nefia-workers",
        "The directory of `workers.sock`. The daemon creates it and never removes it, so a "
        "container can mount it.",
    )

    @property
    def grants_anything(self) -> bool:
        return bool(self.claim or self.push or self.kv)


def _warning_code(raw: Scalar) -> str:
    # The guard imports this module, and parses no file.
    from difflib import get_close_matches

    kinds = declared(MachineFault) | declared(StatusWarning) | declared(Notice)
    codes = [code for code, kind in kinds.items() if kind.alerts or kind.level == "warning"]
    if raw not in codes:
        close = get_close_matches(str(raw), codes, n=1)
        advice = f"did you mean {close[0]}?" if close else "nefia cluster status shows the codes"
        raise InvalidValue(f"{shown(raw)} is not the code of a warning; {advice}")
    return str(raw)


MAX_IGNORED_WARNINGS = 100
SINGLE_NODE_ID, SINGLE_DIRECTORY = "local", "single"
"""The node id and the data directory of a node that runs without a cluster."""


@frozen(kw_only=True)
class Config:
    """The whole configuration of a daemon."""

    path: Path | None
    """The file that it was read from, or None if a program built it."""
    text: str = field(default="", repr=False, eq=False)
    """The text of that file when it was last loaded, or ""."""
    state_dir: Path = field(
        metadata=described(
            _OPTIONAL_PATH,
            "",
            "The directory for the daemon's state and `admin.sock`. `--state-dir` and "
            "`$NEFIA_STATE_DIR` override it. Empty: `/var/lib/nefia` for root, and "
            "`$XDG_STATE_HOME/nefia` (`~/.local/state/nefia`) for other users.",
        )
    )
    admin_group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "A Unix group that may use `admin.sock` (mode 0660). Empty: only the daemon's user may.",
    )
    cluster: ClusterConfig = field(
        metadata=described(
            Section(ClusterConfig), "", "This node's identity, its peers, mTLS and Raft."
        )
    )
    http: HttpConfig = field(
        factory=HttpConfig,
        metadata=described(Section(HttpConfig), "", "The read-only HTTP server for monitoring."),
    )
    worker_socket: WorkerSocketConfig = field(
        factory=WorkerSocketConfig,
        metadata=described(
            Section(WorkerSocketConfig),
            "",
            "A [second socket](../guides/worker-socket.md) that serves only some queues, for "
            "workers in containers and on other machines. It is off unless `claim` or `push` names "
            "a queue, or `kv` a prefix. A reload applies a change.",
        ),
    )
    session_ttl_minutes: int = setting(
        _MINUTES, 1440, "A session expires this many minutes after it was opened."
    )
    session_idle_timeout_minutes: int = setting(
        _MINUTES, 30, "A session expires when it has been unused for this many minutes."
    )
    session_gc_interval_minutes: int = setting(
        _MINUTES,
        5,
        "How often expired sessions are deleted. They are invisible from the moment they expire. "
        "The leader's value applies, so keep it equal on all nodes.",
    )
    task_retention: float | None = setting(
        optional(duration(SHORTEST_RETENTION, LONGEST_RETENTION), absent=None),
        "",
        "How long the queue keeps every finished task; one with a key stays for at least 24 h. "
        "Empty: 24 h, but [successful tasks go sooner](../operate/memory.md#finished-tasks) if "
        "their room is needed. The leader's value applies, so keep it equal on all nodes.",
    )
    state_limit: int | None = setting(
        optional(size(SMALLEST_STATE_LIMIT, LARGEST_STATE_LIMIT), absent=None),
        "",
        "The maximum [memory](../operate/memory.md) that tasks, sessions and request ids may take. "
        "Keep it equal on all nodes; a reload applies a change. Empty: the current limit stays, "
        "and a new cluster derives one from its first node's memory.",
    )
    priority: int = setting(
        whole_number(MIN_PRIORITY, MAX_PRIORITY),
        DEFAULT_PRIORITY,
        "The eligible node with the highest priority becomes the leader, and takes leadership "
        "back when it returns (preemption). Nodes of equal priority never preempt each other. A "
        "reload applies a change.",
    )
    ignore_warnings: tuple[str, ...] = field(
        default=(),
        metadata=described(
            Texts(Kind("warning code", _warning_code), MAX_IGNORED_WARNINGS),
            "",
            "The codes of [warnings](../operate/monitoring.md) that status shows as notices, so "
            "that they do not fail `status --check` or alert. A notice that alerts may be listed "
            "too, and so may [a fact of the machine](../operate/monitoring.md#facts-of-the-"
            "machine), which is then no longer refused. A reload applies a change.",
        ),
    )
    services: tuple[ServiceConfig, ...] = field(
        default=(),
        metadata=described(
            Variants("kind", KINDS, MAX_SERVICES),
            "",
            "The services that only the leader runs. They start in this order and stop in "
            "reverse. Keep the list equal on all nodes.",
        ),
    )

    @property
    def node_id(self) -> str:
        return self.cluster.node_id if self.cluster.enabled else SINGLE_NODE_ID

    @property
    def data_dir(self) -> Path:
        """The directory of this node's log and snapshots."""
        return self.cluster.data_dir if self.cluster.enabled else self.state_dir / SINGLE_DIRECTORY

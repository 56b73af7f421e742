"""The keys that every kind of service has."""

import re
from collections.abc import Container
from pathlib import PurePath
from typing import ClassVar, NamedTuple, Self
lazy from urllib.parse import urlsplit

from attrs import field, frozen

from nefia.base.text import InvalidValue, is_printable, parse_duration
from nefia.config.schema.keys import (
    BOOLEAN,
    DIAL_ADDRESS,
    PATH,
    SECRET,
    TEXT,
    Kind,
    Pairs,
    Scalar,
    Texts,
    described,
    duration,
    name_of,
    one_of,
    optional,
    setting,
    shown,
    variant,
    whole_number,
)

MAX_ARGUMENTS = 100
MAX_VARIABLES = 100
MAX_FILES = 100
MAX_REQUIRED = 100
SHORTEST = "10ms"
LONGEST = "10m"
MAX_CHECK_FAILURES = 100
MAX_CHECK_HEADERS = 20
MAX_WEIGHT = 253
SET_BY_NEFIA = frozenset(
    f"NEFIA_{name}" for name in ("NODE_ID", "CLUSTER_ID", "ROLE", "TERM", "REASON", "SERVICE_RUN")
)
"""The variables that `env` cannot set."""
SCRATCH = ("/tmp", "/var/tmp", "/dev", "/proc", "/run", "/var/log", "/var/cache")
"""A confined command can write here too, since nobody expects these to survive a failover."""
HIDDEN_FROM_DAEMON = ("/tmp", "/var/tmp")
"""Its unit has PrivateTmp=."""
HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]{1,128}", re.ASCII)
HEADER_VALUE = re.compile(r"[ -~]{1,8192}")
"""Header names and values follow RFC 9110, section 5."""


def header_value(raw: Scalar) -> str:
    if not isinstance(raw, str) or not HEADER_VALUE.fullmatch(raw.strip()):
        raise InvalidValue("is not a header value; write one line of ASCII, in quotes")
    return raw.strip()


def _url(raw: Scalar) -> str:
    try:
        if isinstance(raw, str) and re.fullmatch(r"https?://[!-~]+", raw):
            parts = urlsplit(raw)
            # The encoding rejects names that no resolver accepts, such as one with an empty label.
            if (parts.hostname or "").encode("idna") and parts.port != 0 and parts.username is None:
                return raw
    except ValueError:
        pass
    raise InvalidValue(
        f"{shown(raw)} is not an HTTP URL; write one in ASCII, without spaces and without a user, "
        'such as "http://192.0.2.10/health"'
    )


def _absolute_path(raw: Scalar) -> str:
    """Return text, since a `Path` in a service is a file that a push rewrites for each node."""
    text = str(PATH.convert(raw))
    if not (is_printable(text) and text.startswith("/") and ".." not in text.split("/")):
        raise InvalidValue(f'{shown(raw)} is not an absolute path; write it from "/", without ".."')
    return "/" + text.lstrip("/")


def _copied_path(raw: Scalar) -> str:
    text = _absolute_path(raw)
    if "*" in text:
        raise InvalidValue(f"{shown(raw)} has a wildcard; name the directory, or each file")
    if re.match(r"/+(proc|sys|dev)(/|$)", text):
        raise InvalidValue(f"{shown(raw)} belongs to the kernel, so it cannot be copied")
    return text


def _env_file(raw: Scalar) -> str:
    """No message quotes a value that is no path, since it may be a variable with a password."""
    if not str(raw).startswith("/"):
        raise InvalidValue('is not an absolute path; write it from "/". Variables belong in env')
    return _copied_path(raw)


_TCP = optional(DIAL_ADDRESS, absent=None)
_URL = optional(Kind("URL", _url), absent=None)
LONGEST_SECONDS = parse_duration(LONGEST)
_STOP = duration(SHORTEST, LONGEST)
ARGUMENTS = Texts(TEXT, MAX_ARGUMENTS)
ABSOLUTE_PATH = Kind("absolute path", _absolute_path)
COPIED_PATH = Kind("absolute path", _copied_path)
ENV_FILE = Kind("absolute path", _env_file)
AUTO = "auto"
RETRY = "retry"
YIELD = "yield"


class Declared(NamedTuple):
    """Where a service keeps data: directories, or for a Compose project also names of volumes."""

    data: tuple[str, ...] = ()
    shared_data: tuple[str, ...] = ()
    accept_local_data: tuple[str, ...] = ()

    @property
    def places(self) -> tuple[str, ...]:
        return (*self.data, *self.shared_data, *self.accept_local_data)


class Cron(NamedTuple):
    """When a scheduled service runs, and how often it tries."""

    schedule: str
    zone: str
    max_attempts: int
    repeats_failures: bool = True
    """If False, only a run that was interrupted is tried again."""


@frozen(kw_only=True)
class ServiceBase:
    """The keys that every kind of service has. Durations are in seconds."""

    is_external: ClassVar[bool] = True
    """True if the guard starts and stops the service, and False if it runs inside the daemon."""
    is_vital: ClassVar[bool] = True
    """If False, the service starts last and stops first, and its failures affect no other service.
    """
    per_node: ClassVar[tuple[str, ...]] = ()
    """The keys that may differ between nodes. They are neither pushed nor compared."""

    has_workers_timeout: bool = field(default=False, eq=False, repr=False)
    """It is a worker that names no `stop_timeout` (`queue_worker.with_workers_timeout`)."""
    own_start_seconds: float = field(default=0.0, repr=False)
    """How long nefia waits for a start that systemd limits itself. `start_timeout` begins after it.
    This and `own_stop_seconds` are no keys; see `with_own_limits`."""
    own_stop_seconds: float = field(default=0.0, repr=False)
    """How long nefia waits for a stop that systemd, Compose or a database limits itself."""

    name: str = field(
        metadata=described(name_of("a service"), None, "The service's name, unique in this file.")
    )
    start_timeout: float = setting(
        _STOP, "10s", "The start has failed if the service is not ready after this long."
    )
    stop_timeout: float = setting(
        _STOP,
        "10s",
        "How long a planned stop may take before the remaining processes are killed. For a "
        "[worker](../guides/start-and-stop.md#workers), and for a command with `data` or "
        "`shared_data`, the default is 10m.",
    )
    on_failure: str | None = field(
        default=None,  # The default depends on the other services (`services.reports`).
        metadata=described(
            one_of(AUTO, RETRY, YIELD),
            AUTO,
            "What happens when the service fails. `retry` restarts it on this node, with backoff. "
            "`yield` makes the leader switch over to another node. `auto` switches over after "
            "three failures in a row, to each node once for each configuration, and then acts like "
            "`retry`. For a [worker](../guides/start-and-stop.md#workers) beside a service that is "
            "no worker, the default is `retry`, unless such a service waits for the worker's "
            "start.",
        ),
    )
    requires: tuple[str, ...] | None = field(
        default=None,
        eq=False,  # A change of this key is no reason to restart the service.
        metadata=described(
            Texts(name_of("a service"), MAX_REQUIRED),
            "",
            "The earlier services that it "
            "[waits for](../guides/start-and-stop.md#start-and-failure) "
            "while they cannot start. `[]` means none. Without the key, these are each hook, "
            "address, tunnel, oneshot unit and command with `migrate` or `before_start`, and each "
            "service with which it shares files or data. If it shares a data directory with one "
            "of them, it also [restarts with that one](../guides/data.md#one-directory-for-several-"
            "services).",
        ),
    )
    env: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(SECRET, MAX_VARIABLES),
            "",
            "Environment variables for the service's commands and checks. From the daemon they "
            "inherit only `PATH`, `LANG`, `LC_ALL` and `TZ`.",
        ),
    )
    files: tuple[str, ...] = field(
        default=(),
        metadata=described(
            Texts(COPIED_PATH, MAX_FILES),
            "",
            "The service's own files and directories. They are pushed, joined, backed up and "
            "compared for drift, with their owners and modes.",
        ),
    )
    validate: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "A command that exits with 0 within 10 s if `files` are valid. It sees the new files "
            "at their own paths, before they are installed. It runs on "
            "[every server](../design/file-copies.md#validation), so it must start no work.",
        ),
    )
    check: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "A health check: a command that exits with 0 while the service works. The service is "
            "ready when it first succeeds. Empty: the service is ready once it runs.",
        ),
    )
    check_tcp: str | None = setting(
        _TCP, "", "A health check that passes if this `host:port` accepts a TCP connection."
    )
    check_http: str | None = setting(
        _URL,
        "",
        "A health check that passes if a GET of this URL returns a status from 200 to 399. "
        "In a [trial](../guides/health-checks.md#redirects), a redirect that changes only the "
        "scheme or the host does not.",
    )
    check_headers: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(Kind("text", header_value, is_secret=True), MAX_CHECK_HEADERS),
            "",
            "HTTP headers for `check_http`, such as `Host` and `X-Forwarded-Proto`. Their values "
            "are hidden like those of `env`.",
        ),
    )
    check_interval: float = setting(_STOP, "2s", "The pause between two health checks.")
    check_timeout: float = setting(
        _STOP, "2s", "A health check that takes longer than this has failed."
    )
    check_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "After this many failed health checks in a row, the service has failed and is killed.",
    )
    can_run: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "An eligibility check: a command that exits with 0 if this node could run the "
            "service. Every node runs it, with `check_interval` and `check_timeout`. A node "
            "where it fails leads only while no other node is eligible.",
        ),
    )
    can_run_tcp: str | None = setting(
        _TCP, "", "An eligibility check that passes if this `host:port` accepts a TCP connection."
    )
    can_run_http: str | None = setting(
        _URL,
        "",
        "An eligibility check that passes if a GET of this URL returns a status from 200 to 399.",
    )
    can_run_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "After this many failed eligibility checks in a row, the node is not eligible to lead. "
        "Before the first success, one failure is enough.",
    )
    can_run_successes: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        1,
        "Once the eligibility checks count as failed, they must pass this many times in a row.",
    )
    can_run_weight: int = setting(
        whole_number(-MAX_WEIGHT, MAX_WEIGHT),
        0,
        "With a weight other than 0, the eligibility checks change the node's `priority` instead "
        "of its eligibility. A positive weight is added while they pass, and a negative one while "
        "they fail.",
    )
    can_run_is_role: bool = setting(
        BOOLEAN,
        False,
        "The eligibility checks ask for a [role](../guides/database-primary.md) that only one node "
        "should have, such as a database's primary. The services follow it, and lacking it is no "
        "fault. Only one service can have a role.",
    )
    role_grace: float = setting(
        _STOP,
        "1m",
        "After this long, it is a fault if no node has the role, if several have it, or if the "
        "services have not followed it.",
    )
    accept_unfenced: bool = setting(
        BOOLEAN,
        False,
        "Allow a command, check or `exec` that starts containers or units, as `docker run` does. "
        "nefia [cannot stop them](../design/guarantees.md#limits-of-fencing), so they may run on "
        "two nodes at once.",
    )

    def with_own_limits(self, written: Container[str]) -> Self:
        """Leave the time limits that are not among the `written` keys to whoever runs the service.

        A unit or a Compose file says how long its database may take to save, and systemd or Compose
        enforces that. A shorter default of nefia's would kill the database in each switchover.
        """
        return self

    @property
    def has_check(self) -> bool:
        return bool(self.check or self.check_tcp or self.check_http)

    @property
    def has_can_run(self) -> bool:
        return bool(self.can_run or self.can_run_tcp or self.can_run_http)

    @property
    def is_worker(self) -> bool:
        """True if its planned stop waits for its jobs, while all other services go on."""
        return False

    @property
    def cron(self) -> Cron | None:
        """Its schedule, if it runs only at certain times."""
        return None

    # What the rest of the machine has to know about a service, whatever its kind.

    @property
    def account(self) -> tuple[str | None, str | None]:
        """The user and the group that its commands run as. None is the daemon's own."""
        return None, None

    def directory_for(self, key: str) -> str | None:
        """Return the working directory of the command under `key`, or None if that is inherited."""
        return None

    def has_files_in(self, directory: str) -> bool:
        """Whether `files` include a directory or a part of it. Then every server has it."""
        here = PurePath(directory)
        return any(
            here.is_relative_to(it) or PurePath(it).is_relative_to(here) for it in self.files
        )

    @property
    def environment_file(self) -> str | None:
        """The path of the file from which its commands get further variables."""
        return None

    def with_file_variables(self, variables: dict[str, str]) -> Self:
        """Return a copy that has these variables in `env`, in place of its environment file."""
        return self

    @property
    def own_files(self) -> tuple[str, ...]:
        """The files that its other keys bring. They count as `files`, and are always secret."""
        return (self.environment_file,) if self.environment_file else ()

    @property
    def optional_files(self) -> tuple[str, ...]:
        """Those of `own_files` that need not exist. A push deletes one that its source lacks."""
        return ()

    @property
    def all_files(self) -> tuple[str, ...]:
        """The paths of `files`, and those of `own_files` that none of them has."""
        own = (it for it in self.own_files if not any(map(PurePath(it).is_relative_to, self.files)))
        return (*self.files, *own)

    @property
    def may_declare_data(self) -> bool:
        """Whether its kind has the keys for data."""
        return False

    @property
    def may_store(self) -> bool:
        """Whether it may lose something if it is killed while it stops."""
        return bool(self.declared.places)

    @property
    def declared(self) -> Declared:
        """Where it keeps data."""
        return Declared()

    @property
    def created_interface(self) -> str | None:
        """The interface that exists only while the service runs."""
        return None

    @property
    def ips(self) -> list[str]:
        """Its virtual IPs, without prefixes, and without zones such as `%eth0`."""
        return []

    @property
    def public_name(self) -> str:
        """The name by which people reach it, or ""."""
        return ""

    @property
    def units(self) -> tuple[str, ...]:
        """Its systemd units."""
        return ()

    @property
    def fenced_units(self) -> tuple[str, ...]:
        """The units, of any type, that the guard gates and kills for it."""
        return self.units

    def destinations(self, table: str, but: str) -> list[str]:
        """Return the networks to which it has routes in a table, except on the interface `but`."""
        return []


def finishes_jobs_key() -> bool:
    """Declare the key `finishes_jobs`, which commands, units and projects have."""
    finishes_jobs: bool = setting(
        BOOLEAN,
        False,
        "The service is a [worker](../guides/start-and-stop.md#workers): on its stop signal, its "
        "main process finishes its jobs and exits. A planned stop waits for that while the other "
        "services go on, unless a failure moves them. Implied for a command that is "
        "`nefia queue work`.",
    )
    return finishes_jobs


def kind_of(word: str) -> str:
    """Declare the key `kind`, which selects the service's class."""
    kind: str = variant(word, "The kind of service.")
    return kind

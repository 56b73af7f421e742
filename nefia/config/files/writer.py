"""The root process that checks and writes the `files:` of a push, and the daemon's call to it.

The daemon's sandbox keeps it from writing most of the machine. So systemd starts one writer for
each connection to nefia-files.socket. The writer believes nothing that the daemon says: it reads
nefia.yaml and the pinned operator key itself, and takes paths and validators only from a bundle
whose signature it has verified. A daemon that runs without its unit does the same in a thread.

An installation is a conversation of two steps, between which the daemon stops the services:

    daemon                                writer
    a `Request`, after its length   ──►   validates, and writes under hidden names
                                    ◄──   a line of JSON, which is {} or an error
    `SWAP`                          ──►   renames
                                    ◄──   another such line

A check ends after the first step. If the daemon hangs up instead of sending `SWAP`, the writer
deletes what it has written.
"""

import fcntl
import os
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Protocol

import msgspec

from nefia.base.container import is_container
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, Permission
from nefia.base.places import resolve_state_dir
from nefia.config.files import bytecode, writing
from nefia.config.files.changes import Change
from nefia.config.files.data import refuse
from nefia.config.files.places import WRITER_DIRECTORY, failing_as, opened, resolve
from nefia.config.files.scans import one_look
from nefia.config.files.trees import WRITERS_RECORD, known
from nefia.config.loader import services_in_text
from nefia.config.parsing.reader import read_file
from nefia.config.push import DIRECTORY
from nefia.config.push.bundle import KIND, MAX_BUNDLE_BYTES, Bundle, check_audience, digest_of
from nefia.config.push.plan import PushPlan
from nefia.config.report import Report
from nefia.config.schema.compose import sections_of_projects
from nefia.config.schema.top_level import ClusterConfig, Config
from nefia.config.service_files import current_text, directory_of
from nefia.state.records import Statement
from nefia.tls.keystore import write_file
from nefia.tls.operator_key import format_public_key, require_pin, require_signed
lazy from nefia.config.compose.pushed import check_projects

SOCKET = Path("/run/nefia-files.sock")
RECORD = "files.json"
"""The last push that was installed. The name is the format's version."""
MAX_REQUEST_BYTES = 2 * MAX_BUNDLE_BYTES + 64 * 1024
MAX_ANSWER_BYTES = 64 * 1024
LENGTH = struct.Struct(">I")
SWAP = b"s"
ANSWER_SECONDS = 130.0
"""It exceeds RuntimeMaxSec= of nefia-files@.service."""
_NEEDS_UNITS = (
    "copy nefia.service, nefia-files.socket and nefia-files@.service of this version to "
    "/etc/systemd/system, and run systemctl daemon-reload && systemctl start nefia-files.socket"
)


class Request(msgspec.Struct, frozen=True):
    config: str
    """The daemon's nefia.yaml. It is only compared with the writer's own."""
    cluster_id: str
    statement: Statement
    bundle: bytes
    is_check: bool
    deletable: tuple[str, ...] | None = None
    """The files that the daemon has agreed to lose. It has not seen one that a service has stored
    since, so that one stays. The writer may believe this list, since it only spares files."""


class Installed(msgspec.Struct, frozen=True):
    """What the writer remembers of a push, so that an older one cannot be replayed."""

    key: str
    cluster_id: str
    version: int
    signed_s: int

    def precedes(self, last: Installed) -> bool:
        """Return whether this push is older than the `last` push that was installed.

        Versions may begin again after `recover` or `restore`, and clocks may be wrong. So a push
        is old only if neither its version nor its time says otherwise.
        """
        if self.key != last.key:  # The operator has pinned another key, which begins a new count.
            return False
        if self.cluster_id == last.cluster_id and self.version > last.version:
            return False
        return self.signed_s < last.signed_s


# The daemon's side.


class StagedFiles(Protocol):
    """The file sets of a bundle, validated and written under hidden names."""

    def swap(self) -> list[str] | None:
        """Put them in place. Raises NefiaError, whose `changed` is False if the old files stay."""

    def discard(self) -> None:
        """Delete them. After `swap` it does nothing."""

    def hang_up(self) -> None:
        """Give them up without blocking. The next installation deletes what is left of them."""


def check(config: Config, cluster_id: str, statement: Statement, data: bytes) -> None:
    """Have the file sets of a bundle checked. Raises NefiaError."""
    path = os.path.realpath(config.path or "")
    _submit(config, Request(path, cluster_id, statement, data, is_check=True)).discard()


def stage(
    config: Config,
    cluster_id: str,
    statement: Statement,
    data: bytes,
    deletable: tuple[str, ...] | None = None,
) -> StagedFiles:
    """Have the file sets of a bundle checked and staged. Raises NefiaError.

    Repeating an installation is harmless.
    """
    path = os.path.realpath(config.path or "")
    request = Request(path, cluster_id, statement, data, is_check=False, deletable=deletable)
    return _submit(config, request)


def _submit(config: Config, request: Request) -> StagedFiles:
    if os.environ.get("NEFIA_GUARD") == "unit":  # nefia.service sets it, also that of 0.2.0.
        return _Conversation(request)
    try:
        return Writing(config, request, directory_of(config) / DIRECTORY)
    except writing.ReadOnly as error:
        error.hint = _how_to_allow_writing()
        raise


def _how_to_allow_writing() -> str:
    if is_container():
        return "the container writes only to volumes, so add one for that directory to compose.yaml"
    return f"if a sandbox is the cause, {_NEEDS_UNITS}" if os.geteuid() == 0 else ""


class _Conversation:
    """The connection to one writer, which has performed the request. Raises NefiaError."""

    def __init__(self, request: Request) -> None:
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.settimeout(ANSWER_SECONDS)
        try:
            self._connection.connect(str(SOCKET))
        except OSError as error:
            self._connection.close()
            raise Permission(
                f"files: needs nefia-files.socket, which does not answer: {error.strerror}",
                hint=_NEEDS_UNITS,
            ) from None
        encoded = msgspec.msgpack.encode(request)
        self._ask(LENGTH.pack(len(encoded)) + encoded)

    def swap(self) -> None:
        self._ask(SWAP)
        self._connection.close()

    def discard(self) -> None:
        """Wait until the writer has ended, so that it cannot delete what the next one stages."""
        with self._connection, suppress(OSError):
            self._connection.shutdown(socket.SHUT_WR)
            self._connection.recv(1)

    def hang_up(self) -> None:
        self._connection.close()

    def _ask(self, message: bytes) -> None:
        try:
            self._connection.sendall(message)
            with self._connection.makefile("rb") as stream:
                refusal = msgspec.json.decode(stream.readline(MAX_ANSWER_BYTES))
        except OSError, msgspec.DecodeError:
            self._connection.close()
            raise Permission(
                "nefia-files@.service has ended without an answer",
                changed="unknown" if message == SWAP else False,
                hint="see journalctl -u 'nefia-files@*'",
            ) from None
        if refusal:
            self._connection.close()
            raise NefiaError.from_json(refusal)


# The writer's side.


def serve(config_path: Path, state_dir: str | None, given: BinaryIO, answer: BinaryIO) -> str:
    """Hold one conversation, and return a sentence for the journal."""

    def reply(refusal: object) -> None:
        with suppress(OSError):  # The daemon may have stopped, and then asks again.
            answer.write(msgspec.json.encode(refusal) + b"\n")
            answer.flush()

    try:
        request = _read_request(given)
        if request.config != os.path.realpath(config_path):
            raise Permission(
                f"nefia-files@.service writes only for the daemon of {config_path}",
                hint="give it the same --config as nefia.service",
            )
        known.load(WRITERS_RECORD)
        staged = Writing(_own_settings(config_path, state_dir), request, WRITER_DIRECTORY)
        reply({})
        if request.is_check:
            known.save(WRITERS_RECORD)
            outcome = "checked"
        elif _is_swap_wanted(given):
            outcome = f"changed {', '.join(staged.swap()) or 'nothing'}"
            reply({})
            if staged.compiling:
                staged.compiling.join()
        else:
            staged.discard()
            outcome = "checked, and not installed yet"
    except NefiaError as error:
        reply(error.to_json())
        return f"Refused: {error.message}"
    return f"Version {request.statement.version}: {outcome}."


def _read_request(given: BinaryIO) -> Request:
    with suppress(ValueError, msgspec.DecodeError, RecursionError, struct.error):
        [length] = LENGTH.unpack(given.read(LENGTH.size))
        if length <= MAX_REQUEST_BYTES:
            return msgspec.msgpack.decode(given.read(length), type=Request)
    raise InvalidArgument(
        "nefia-files@.service does not understand the request",
        hint="if nefia was upgraded, restart the daemon",
    )


def _is_swap_wanted(given: BinaryIO) -> bool:
    with suppress(OSError):
        return given.read(len(SWAP)) == SWAP
    return False


def _own_settings(path: Path, state_dir: str | None) -> Config:
    """Return where this node's own files are. Its services may be invalid: a push may fix them."""
    report = Report(path)
    values = read_file(path, report)
    keys = ("enabled", "may_lead", "data_dir", "tls_cert_file", "tls_key_file", "tls_ca_file")
    if any(map(report.is_faulty, ("state_dir", *(f"cluster.{key}" for key in keys)))):
        raise report.error()
    state = resolve_state_dir(state_dir, values.get("state_dir"), os.environ, is_root=True)
    found = {key: value for key, value in values.get("cluster", {}).items() if key in keys}
    found["data_dir"] = found.get("data_dir") or state / "cluster"
    return Config(path=path, state_dir=state, cluster=ClusterConfig(**found))


class Writing:
    """Verifies a request, checks its files and, unless it is a check, stages them.

    It is the `StagedFiles` of the process that writes. Raises NefiaError.
    """

    def __init__(self, config: Config, request: Request, records: Path) -> None:
        self._records = records
        self._push = _verified(directory_of(config), request)
        self._staged: writing.Staged | None = None
        self.compiling: threading.Thread | None = None
        """It goes on after `swap`. The process should wait for it, but the daemon need not."""
        plan = PushPlan.of(config, Bundle.decode(request.bundle))
        services = partial(services_in_text, config, plan.text)
        self._compile = partial(bytecode.compile_in_background, services, plan.file_sets, records)
        with self._locked(), one_look():
            _require_not_replayed(self._push, records / RECORD)
            absent = plan.absent_files()
            changes = writing.check(
                config, plan.file_sets, plan.files, absent, records, request.deletable
            )
            refuse(plan.data(config))  # Only now, since a service may have stored some meanwhile.
            if request.is_check:
                _check_projects(config, plan, changes)
            else:
                write_file(records / RECORD, msgspec.json.encode(self._push), 0o600)
                self._staged = writing.Staged(config, plan.file_sets, changes)

    def swap(self) -> list[str]:
        assert self._staged is not None
        with self._locked():
            _require_not_replayed(self._push, self._records / RECORD)
            staged = self._staged
            self._staged = None
            changed = staged.swap()
        self.compiling = self._compile()
        return changed

    def discard(self) -> None:
        if self._staged is not None:
            self._staged.discard()
            self._staged = None

    def hang_up(self) -> None:
        """No other process waits."""

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """The lock is free between the two steps, since the next push may be checked meanwhile."""
        with failing_as(self._records, "written"):
            self._records.mkdir(mode=0o700, exist_ok=True)
            with opened(resolve(self._records)) as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                yield


def _check_projects(config: Config, plan: PushPlan, changes: Sequence[Change]) -> None:
    """Only a check does this. A node that catches up without an image becomes ineligible."""
    if any(sections_of_projects(plan.services())):
        pushed = services_in_text(config, plan.text)
        present = services_in_text(config, current_text(config))
        check_projects(pushed, present, plan.file_sets, changes)


def _verified(directory: Path, request: Request) -> Installed:
    statement = request.statement
    cluster_id = request.cluster_id
    # A push is signed for the cluster's id, and a dry run for `check_audience` of that id. If the
    # daemon could give that audience as the cluster's id, a dry run would pass for a push.
    if statement.kind != KIND or cluster_id.startswith(check_audience("")):
        raise Permission("the statement was not signed as a configuration")
    audience = check_audience(cluster_id) if request.is_check else cluster_id
    require_signed(directory, audience, statement)
    if digest_of(request.bundle) != statement.body:
        raise Permission("the files are not those that the operator has signed")
    key = format_public_key(require_pin(directory))
    return Installed(key, cluster_id, statement.version, statement.signed_s)


def _require_not_replayed(push: Installed, record: Path) -> None:
    with suppress(FileNotFoundError, msgspec.DecodeError):
        last = msgspec.json.decode(record.read_bytes(), type=Installed)
        if push.precedes(last):
            raise Conflict(
                f"version {push.version} was signed before version {last.version}, whose files: "
                "are installed here",
                hint=f"push again. If a clock was wrong at that push, delete {record}",
            )

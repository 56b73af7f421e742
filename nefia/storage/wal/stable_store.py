"""The stable store: identity, term, vote and the list of segments, in two identical files.

A change is acknowledged only after both files are durable. So each valid file holds at least
everything that was acknowledged, and the newer one can be used whatever happened to the other.
"""

import os
import re
from functools import partial
from hashlib import blake2b
from pathlib import Path

import structlog
from attrs import evolve, field, frozen

from nefia.base import errors
from nefia.raft.entries import HardState, SnapshotMeta
from nefia.state.codec import Codec, Malformed
from nefia.storage import files
from nefia.storage.interface import Identity
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES

FORMAT_VERSION = 4
"""The format of the whole log. Raise it when the layout or the encoding of an entry changes."""

NAMES = ("state.1", "state.2")
IDENTITY_FILE = "identity"
"""A file beside the log's directory. It holds a `StableState` with only the identity."""
FILE_BYTES = 16 * 1024
"""The files are preallocated to this size, so that a change needs no free space. They can grow."""
CHECKSUM_BYTES = 16
LENGTH_BYTES = 4

_log = structlog.get_logger("nefia.storage")

_VERSION = re.compile(rb"nefia state ([0-9]{1,9})\n")


@frozen
class Segment:
    """A file of the log. `number` gives its name, and its length never changes."""

    number: int
    size_bytes: int

    @property
    def sectors(self) -> int:
        return self.size_bytes // SECTOR_BYTES


@frozen
class StableState:
    """The content of the state files."""

    identity: Identity
    hard_state: HardState = field(factory=HardState)
    base: SnapshotMeta | None = None
    """The entry after which the log starts; None if it starts with entry 1."""
    segments: tuple[Segment, ...] = ()
    first_sequence: int = 1
    """The sequence number of the first frame in `segments`."""
    end: tuple[int, ...] = ()
    """The last frame that is known to be durable, as its segment, its sector and the fields of its
    header; empty if there is none."""
    version: int = 0
    """It increases with every write."""


_STATES: Codec[StableState] = Codec({1: StableState})


def name_of(number: int) -> str:
    """Return the file name of segment `number`."""
    return f"{number:08d}.log"


def read(path: Path) -> StableState | None:
    """Read the state of the log in the directory `path`. Returns None if both files are lost.

    Raises NewerFormat, Undecodable and OSError.
    """
    found = [_read(path / name) for name in NAMES]
    whole = [state for state in found if isinstance(state, StableState)]
    if len({state.identity.instance_id for state in whole}) > 1:  # One is another node's.
        own = read_identity(path)
        whole = [state for state in whole if own and state.identity == own]
    if whole:
        if len(whole) < len(NAMES):
            _log.warning("log_damaged", what=f"one of the two state files in {path}")
        return max(whole, key=lambda state: state.version)
    for each in found:
        # It may be the only record of a vote, and become readable.
        if isinstance(each, files.Lost):
            raise each
    newer = max([version for version in found if isinstance(version, int)], default=0)
    if newer > FORMAT_VERSION:
        raise errors.NewerFormat(
            f"{path} has format {newer}, and this nefia knows up to {FORMAT_VERSION}",
            hint="Run the newer nefia that wrote it.",
        )
    return None


def read_identity(path: Path) -> Identity | None:
    """Read the identity file beside the log at `path`. Returns None if it is unreadable."""
    found = _read(path.with_name(IDENTITY_FILE))
    return found.identity if isinstance(found, StableState) else None


def write_identity(path: Path, identity: Identity) -> None:
    """Atomically replace the identity file beside the log at `path`."""
    target = path.with_name(IDENTITY_FILE)
    unfinished = target.with_name(f"{IDENTITY_FILE}.new")
    os.close(_write_new(unfinished, _encode(StableState(identity))))
    files.replace(unfinished, target)
    files.sync_directory(path.parent)


def _write_new(path: Path, data: bytes) -> int:
    """Create a file that durably holds `data`, and return its descriptor.

    Linux would cache one large write as one folio, all of which each later change makes dirty.
    """
    fd = files.open_new(path)
    try:
        for begin in range(0, len(data), BLOCK_BYTES):
            files.append(fd, data[begin : begin + BLOCK_BYTES])
        files.sync(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _read(path: Path) -> StableState | int | files.Lost:
    """Return the state if it is valid, else the read error, else the format version or 0."""
    try:
        data = files.read_with_retry(partial(files.read_regular, path), path.parent)
    except FileNotFoundError:
        return 0
    except files.Lost as error:
        return error
    if (line := _VERSION.match(data)) is None:
        return 0
    version = int(line[1])
    begin = line.end() + CHECKSUM_BYTES
    length = int.from_bytes(data[begin : begin + LENGTH_BYTES])
    sealed = data[begin : begin + LENGTH_BYTES + length]
    if version != FORMAT_VERSION or data[line.end() : begin] != _checksum(sealed):
        return version
    try:
        return _STATES.decode(sealed[LENGTH_BYTES:])
    except Malformed as error:
        raise files.undecodable(str(path), error) from error


def _checksum(sealed: bytes) -> bytes:
    return blake2b(sealed, digest_size=CHECKSUM_BYTES).digest()


def _encode(state: StableState) -> bytes:
    body = _STATES.encode(state)
    sealed = len(body).to_bytes(LENGTH_BYTES) + body
    return b"nefia state %d\n" % FORMAT_VERSION + _checksum(sealed) + sealed


class StableStore:
    """Writes the state files of one open log. After an OSError it must not be used again."""

    def __init__(self, path: Path, state: StableState) -> None:
        """Write `state` to new files, which then replace the existing ones."""
        self.state = evolve(state, version=state.version + 1)
        data = _encode(self.state).ljust(FILE_BYTES, b"\0")
        self._fds: list[int] = []
        try:
            for name in NAMES:
                unfinished = path / f"{name}.new"
                self._fds.append(_write_new(unfinished, data))
                files.replace(unfinished, path / name)
                files.sync_directory(path)
        except BaseException:
            self.close()
            raise

    def write(self, state: StableState) -> None:
        """Write `state`. It is durable in both files when this returns."""
        self.state = evolve(state, version=self.state.version + 1)
        data = _encode(self.state)
        for fd in self._fds:
            files.write_at(fd, data, 0)
            files.sync_data(fd)

    def close(self) -> None:
        while self._fds:
            os.close(self._fds.pop())

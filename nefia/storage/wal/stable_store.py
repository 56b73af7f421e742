"""What a node must never forget, in two small files that say the same (SPEC 6).

Nobody is told of a state before both are durable. So each of them that is whole holds at least what
was told, and the newer one counts, whatever has become of the other.
"""

from __future__ import annotations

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
from nefia.storage.wal.format import SECTOR_BYTES

FORMAT_VERSION = 4
"""Of the whole log. Raised when its layout, or what `nefia.wire` makes of an entry, changes."""

NAMES = ("state.1", "state.2")
IDENTITY_FILE = "identity"
"""Beside the log's directory: a state that says nothing but whose it is."""
FILE_BYTES = 16 * 1024
"""Set aside, so that a change needs no room. A larger state takes more."""
CHECKSUM_BYTES = 16
LENGTH_BYTES = 4

_log = structlog.get_logger("nefia.storage")

_VERSION = re.compile(rb"nefia state ([0-9]{1,9})\n")


@frozen
class Segment:
    """A file of the log: `number` is its name, `size_bytes` its length for ever."""

    number: int
    size_bytes: int

    @property
    def sectors(self) -> int:
        return self.size_bytes // SECTOR_BYTES


@frozen
class State:
    """`base` is where the log begins (None: with entry 1), and `segments` hold it.

    `first_sequence`: of the first piece in them. `end`: the last piece that is known to be durable,
    as its segment, its sector and its `pieces.Head`; empty if there is none.
    """

    identity: Identity
    hard_state: HardState = field(factory=HardState)
    base: SnapshotMeta | None = None
    segments: tuple[Segment, ...] = ()
    first_sequence: int = 1
    end: tuple[int, ...] = ()
    version: int = 0
    """Grows with each change that is written."""


_STATES: Codec[State] = Codec({1: State})


def name_of(number: int) -> str:
    """That of the file of a segment."""
    return f"{number:08d}.log"


def read(path: Path) -> State | None:
    """The state of the log in the directory `path`; None if all of it is lost.

    Raises NewerFormat, Undecodable and OSError.
    """
    found = [_read(path / name) for name in NAMES]
    whole = [state for state in found if isinstance(state, State)]
    if len({state.identity.instance_id for state in whole}) > 1:  # one is another node's
        own = read_identity(path)
        whole = [state for state in whole if own and state.identity == own]
    if whole:
        if len(whole) < len(NAMES):
            _log.warning("log_damaged", what=f"one of the two files of the state in {path}")
        return max(whole, key=lambda state: state.version)
    for each in found:
        if isinstance(each, files.Lost):  # It may be the only record of a vote, and be read later.
            raise each
    newer = max([version for version in found if isinstance(version, int)], default=0)
    if newer > FORMAT_VERSION:
        raise errors.NewerFormat(
            f"{path} has format {newer}, this nefia knows up to {FORMAT_VERSION}",
            hint="Run the newer nefia that wrote it.",
        )
    return None


def read_identity(path: Path) -> Identity | None:
    """What stands beside the log at `path`, for when that is gone. None if it cannot be read."""
    found = _read(path.with_name(IDENTITY_FILE))
    return found.identity if isinstance(found, State) else None


def write_identity(path: Path, identity: Identity) -> None:
    """In place of what `read_identity` finds."""
    target = path.with_name(IDENTITY_FILE)
    unfinished = target.with_name(f"{IDENTITY_FILE}.new")
    os.close(_write_new(unfinished, _encode(State(identity))))
    files.replace(unfinished, target)
    files.sync_directory(path.parent)


def _write_new(path: Path, data: bytes) -> int:
    """The descriptor of a new file that durably holds `data`."""
    fd = files.open_new(path)
    try:
        files.append(fd, data)
        files.sync(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


def _read(path: Path) -> State | int | files.Lost:
    """The state; else the error of reading it; else its format version, or 0 if it has none."""
    try:
        data = files.read_surely(partial(files.read_regular, path), path.parent)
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


def _encode(state: State) -> bytes:
    body = _STATES.encode(state)
    sealed = len(body).to_bytes(LENGTH_BYTES) + body
    return b"nefia state %d\n" % FORMAT_VERSION + _checksum(sealed) + sealed


class StateFiles:
    """Keeps the state of one open log. Methods raise OSError; after one it is of no more use."""

    def __init__(self, path: Path, state: State) -> None:
        """Write `state` to new files, which then take the places of those that are there."""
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

    def write(self, state: State) -> None:
        """Durable in both when it returns."""
        self.state = evolve(state, version=self.state.version + 1)
        data = _encode(self.state)
        for fd in self._fds:
            files.write_at(fd, data, 0)
            files.sync_data(fd)

    def close(self) -> None:
        while self._fds:
            os.close(self._fds.pop())

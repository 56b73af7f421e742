"""A bundle: one node's `services:` and their files, in the form in which members exchange them.

`nefia config push` packs a bundle, and signs its digest. Only the signed digest goes into the Raft
log, since the files hold secrets. An encoded bundle is one byte for its format, and then
MessagePack. A large one has a header between the two, and the content of its `files:` in a *body*.
"""

import os
from hashlib import sha256
from pathlib import Path

import msgspec
from msgspec import UNSET, UnsetType

from nefia.base.errors import InvalidConfiguration, NewerFormat, TooLarge
from nefia.base.text import format_size
from nefia.config.files.body import Body, is_large
from nefia.config.files.data import data_faults, refuse
from nefia.config.files.reading import collect
from nefia.config.files.scans import one_look
from nefia.config.files.sets import FileSet
from nefia.config.files.stamps import Brief
from nefia.config.parsing.services_block import services_block
from nefia.config.push.content_store import FORMAT_WITH_BODY, HEADER, ContentStore
from nefia.config.schema.top_level import Config
from nefia.config.service_files import (
    MAX_FILE_BYTES,
    File,
    current_text,
    directory_of,
    files_of,
    is_inside,
    read_files,
)
from nefia.config.validation.root_only import why_not_root_only

KIND = "config"
"""The kind of the signed statement whose body is a bundle's digest."""
FORMAT = 1
FORMAT_WITH_SETS = 2
"""For a bundle with `file_sets`. An older nefia must refuse it, instead of skipping that field."""
MAX_BUNDLE_BYTES = MAX_FILE_BYTES
"""It does not count the body."""
SALT_BYTES = 16


class Origin(msgspec.Struct, frozen=True):
    """Who has pushed a bundle. It is a part of what is signed."""

    user: str
    node_id: str
    rollback_of: str = ""
    """The name of the kept version that it repeats, or ""."""


class Amendment(msgspec.Struct, frozen=True):
    """Says that a bundle is the version before it with other files: see `amendments`."""

    of: int
    """The version before it."""
    since: int
    """The last version that was no amendment."""
    replaced: dict[str, int]
    """The files that were replaced since then, each with the last version that lacks it."""


class Bundle(msgspec.Struct, frozen=True):
    salt: bytes
    """Random bytes. Without them, the digest in the log would let a witness test guessed tokens."""
    directory: str
    """The sender's configuration directory. Paths below it move below that of each receiver."""
    services: str
    """A YAML document with only `services:`."""
    files: dict[str, File]
    """The files by their absolute paths on the sender."""
    mode: int = 0o600
    """The mode of the sender's nefia.yaml. `services` may hold secrets that it protects."""
    file_sets: tuple[FileSet, ...] = ()
    """What the services name in `files:`."""
    origin: Origin | UnsetType = UNSET
    amendment: Amendment | UnsetType = UNSET
    built: tuple[str, ...] = ()
    """The paths whose content `--file` has brought. nefia 0.11.0 neither writes nor reads this."""

    @property
    def rollback_of(self) -> str:
        return self.origin.rollback_of if self.origin else ""

    def body(self) -> Body | None:
        return Body(self.file_sets) if is_large(self.file_sets) else None

    def encode(self) -> bytes:
        fields = msgspec.structs.asdict(self)
        given = {key: value for key, value in fields.items() if value not in ((), UNSET)}
        header = bytes([FORMAT_WITH_SETS if self.file_sets else FORMAT])
        if body := self.body():
            header = HEADER.pack(FORMAT_WITH_BODY, body.name, body.size)
            given["file_sets"] = body.described_sets()
        return header + msgspec.msgpack.encode(given)

    @classmethod
    def decode(cls, data: bytes) -> Bundle:
        """Undo `encode`. Raises NewerFormat and InvalidConfiguration.

        Each step of a push asks for two or three versions, so a large one is decoded only once.
        """
        if data[0] != FORMAT_WITH_BODY:
            return cls._decode(data)
        return _decoded.get(data, None, lambda: cls._decode(data))

    @classmethod
    def _decode(cls, data: bytes) -> Bundle:
        if data[0] not in (FORMAT, FORMAT_WITH_SETS, FORMAT_WITH_BODY):
            raise NewerFormat(
                f"the pushed files have format {data[0]}, and this nefia knows {FORMAT_WITH_BODY}",
                hint="upgrade nefia on this node",
            )
        start = HEADER.size if data[0] == FORMAT_WITH_BODY else 1
        try:
            return msgspec.msgpack.decode(memoryview(data)[start:], type=cls)
        except ValueError as error:
            raise InvalidConfiguration(f"the pushed files are corrupt: {error}") from None


_decoded = Brief[Bundle](most=3)


def check_audience(cluster_id: str) -> str:
    """Return the text that takes the place of the cluster's id in the signature of a check.

    A check is signed before the operator has confirmed the push, so that signature must not be
    valid for the push itself.
    """
    return f"check of {cluster_id}"


def digest_of(data: bytes) -> bytes:
    return sha256(data).digest()


@one_look()
def pack(
    config: Config, salt: bytes, origin: Origin | UnsetType = UNSET, *, keeps_body: bool = False
) -> bytes:
    """Return the encoded bundle of a validated configuration. Equal files give equal bytes.

    With `keeps_body`, the body is stored, if there is one. Raises NefiaError.
    """
    paths = [Path(os.path.abspath(each)) for each in files_of(config) if is_inside(config, each)]
    files = read_pushable(config, paths)
    refuse(data_faults(config))
    services = services_block(current_text(config))
    assert config.path is not None
    mode = read_files(config, [config.path])[config.path].mode
    named = {str(path): file for path, file in files.items()}
    directory = str(directory_of(config))
    bundle = Bundle(salt, directory, services, named, mode, collect(config), origin)
    data = _limited(bundle)
    if keeps_body and (body := bundle.body()):
        ContentStore(config.path).keep(body)
    return data


def read_pushable(config: Config, paths: list[Path]) -> dict[Path, File]:
    """Read the files for a bundle. Raises NefiaError."""
    for path in paths:
        if os.geteuid() == 0 and (why := why_not_root_only(path)):
            raise InvalidConfiguration(f"{why}: anyone who can change it can choose what is pushed")
    return read_files(config, paths)


def repack(kept: Bundle, salt: bytes, origin: Origin | UnsetType) -> bytes:
    """Return the encoded bundle that pushes `kept`, as a rollback does. Raises TooLarge."""
    return _limited(msgspec.structs.replace(kept, salt=salt, origin=origin))


def _limited(bundle: Bundle) -> bytes:
    data = bundle.encode()
    if len(data) > MAX_BUNDLE_BYTES:
        raise TooLarge(
            f"the services' files are larger than {format_size(MAX_BUNDLE_BYTES)} together",
            hint="list large files in files:, which holds more",
        )
    return data

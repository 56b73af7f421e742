"""The content of a backup, as a tar archive that `age --decrypt` and `tar` can also unpack.

`manifest.json` comes first. `snapshot` is the file that `nefia snapshot save` writes. The other
files are below `files/`, at their absolute paths. Format 2 adds the services' `files:`, whose
content is below `services/` and whose owners, modes, directories and links are in `services.json`.

A backup is held in memory, so that no secret is written unencrypted. Its snapshot can be large, so
no step makes a copy of that. Large `files:` are read from their places in pieces.
"""

import os
import tarfile
from collections.abc import Callable, Iterator, Mapping
from io import BytesIO
from pathlib import Path

import msgspec
from attrs import evolve, field, frozen

from nefia.base.errors import DataDamaged, NewerFormat
from nefia.config.files.contents import Content, pieces_of
from nefia.config.files.sets import FileSet, contents_of
from nefia.config.migrations.carried_over import Record

FORMAT = 2
MAX_BYTES = 2**31
"""The limit on a backup's size."""
MANIFEST, SNAPSHOT, FILES = "manifest.json", "snapshot", "files"
FILE_SETS, SERVICES = "services.json", "services"


@frozen
class ArchivedFile:
    """A file's content and permissions. An empty `user` or `group` is that of nefia itself."""

    content: bytes = field(repr=False)
    mode: int
    user: str = ""
    group: str = ""


@frozen(kw_only=True)
class Manifest:
    """What a restore has to know about nefia.yaml before the files that it names exist."""

    format: int = 1
    """The oldest format that holds the content, so that an earlier nefia can restore it too."""
    config: str
    """The path of nefia.yaml."""
    data_dir: str
    node_id: str
    bind_addr: str
    """This and `advertise_addr` are "" for a node without a cluster."""
    advertise_addr: str
    tls_files: tuple[str, str, str] | None
    """The paths of the node's certificate, its key and the CA, or None without TLS."""
    lacks_push: bool = False
    """Whether the node had not installed the newest push, so that its files were out of date."""
    carried_over: Record = None
    """The services that are older than 0.10.0, or None if any may be."""


@frozen
class Backup:
    manifest: Manifest
    snapshot: bytes = field(repr=False)
    files: Mapping[Path, ArchivedFile]
    file_sets: tuple[FileSet, ...] = field(default=(), repr=False)


def pack(backup: Backup, now_s: int) -> Callable[[int], bytes]:
    """Return a function that reads the archive, as a file's `read` does."""
    parts, part = map(BytesIO, _parts(backup, now_s)), BytesIO()

    def read(size: int) -> bytes:
        nonlocal part
        data = part.read(size)
        while len(data) < size and (following := next(parts, None)):
            part = following
            data += part.read(size - len(data))
        return data

    return read


def _parts(backup: Backup, now_s: int) -> Iterator[bytes]:
    manifest = evolve(backup.manifest, format=2) if backup.file_sets else backup.manifest
    members = {
        MANIFEST: ArchivedFile(msgspec.json.encode(manifest), 0o600),
        SNAPSHOT: ArchivedFile(backup.snapshot, 0o600),
    } | {f"{FILES}{path}": file for path, file in backup.files.items()}
    if backup.file_sets:
        emptied = [each.with_contents(lambda *_: b"") for each in backup.file_sets]
        members[FILE_SETS] = ArchivedFile(msgspec.json.encode(emptied), 0o600)
    for name, file in members.items():
        yield from _member(name, file.content, now_s, file.mode, file.user, file.group)
    for path, content in contents_of(backup.file_sets).items():
        yield from _member(f"{SERVICES}{path}", content, now_s)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _member(
    name: str, content: Content, now_s: int, mode: int = 0o600, user: str = "", group: str = ""
) -> Iterator[bytes]:
    header = tarfile.TarInfo(name)
    header.size = len(content)
    header.mode = mode
    header.mtime = now_s
    header.uname = user
    header.gname = group
    yield header.tobuf()
    yield from pieces_of(content)
    yield bytes(-header.size % tarfile.BLOCKSIZE)


def unpack(packed: BytesIO, where: str) -> Backup:
    """Undo `pack`, and use `packed` up. Raises NewerFormat, and DataDamaged for other archives."""
    try:
        members = _members(packed)
        described = members.pop(MANIFEST).content
        if (version := msgspec.json.decode(described)["format"]) > FORMAT:
            raise NewerFormat(
                f"{where} has format {version}, and this nefia knows up to {FORMAT}",
                hint="install the newer nefia that wrote it",
            )
        manifest = msgspec.json.decode(described, type=Manifest)
        snapshot = members.pop(SNAPSHOT).content
        listed = members.pop(FILE_SETS).content if version > 1 else b"[]"
        file_sets = tuple(
            each.with_contents(lambda path, _: members[f"{SERVICES}{path}"].content)
            for each in msgspec.json.decode(listed, type=list[FileSet])
        )
        files = {
            _path_of(name): file
            for name, file in members.items()
            if not name.startswith(f"{SERVICES}/")
        }
        if not {*map(Path, (manifest.config, *(manifest.tls_files or ())))} <= files.keys():
            raise ValueError("a file of its manifest is missing")
    except (tarfile.TarError, msgspec.MsgspecError, LookupError, TypeError, ValueError) as error:
        raise DataDamaged(f"{where} was decrypted, but is not a backup of nefia") from error
    return Backup(manifest, snapshot, files, file_sets)


def _members(packed: BytesIO) -> dict[str, ArchivedFile]:
    packed.seek(0)
    with tarfile.open(fileobj=packed, mode="r:") as archive:
        headers = {header.name: header for header in archive}
    members = {}
    # The snapshot comes last, because `_take` destroys the rest of the archive.
    for name, header in sorted(headers.items(), key=lambda each: each[0] == SNAPSHOT):
        if not header.isfile() or header.issparse():
            raise ValueError(f"{name} is not a plain file")
        packed.seek(header.offset_data)
        content = _take(packed, header.size) if name == SNAPSHOT else packed.read(header.size)
        members[name] = ArchivedFile(content, header.mode & 0o777, header.uname, header.gname)
    return members


def _take(buffer: BytesIO, size: int) -> bytes:
    """Like `buffer.read`, but move the bytes within the buffer's memory, and drop all others."""
    start = buffer.tell()
    with buffer.getbuffer() as view:
        view[:size] = view[start : start + size]
    buffer.truncate(size)
    return buffer.getvalue()


def _path_of(name: str) -> Path:
    path = name.removeprefix(FILES)
    if not name.startswith(f"{FILES}/") or os.path.normpath(path) != path:
        raise ValueError(f"{name} is not below {FILES}/")
    return Path(path)

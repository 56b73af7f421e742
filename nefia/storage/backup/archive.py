"""The content of a backup, as a tar archive that `age --decrypt` and `tar` can also unpack.

`manifest.json` comes first. `snapshot` is the file that `nefia snapshot save` writes. The other
files are below `files/`, at their absolute paths.
"""

from __future__ import annotations

import os
import tarfile
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path

import msgspec
from attrs import field, frozen

from nefia.base.errors import DataDamaged, NewerFormat

FORMAT = 1
MAX_BYTES = 2**31
"""The limit on a backup's size. It is held in memory, so that no secret is written unencrypted."""
MANIFEST, SNAPSHOT, FILES = "manifest.json", "snapshot", "files"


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

    format: int = FORMAT
    config: str
    """The path of nefia.yaml."""
    data_dir: str
    node_id: str
    bind_addr: str
    """This and `advertise_addr` are "" for a node without a cluster."""
    advertise_addr: str
    tls_files: tuple[str, str, str] | None
    """The paths of the node's certificate, its key and the CA, or None without TLS."""


@frozen
class Backup:
    manifest: Manifest
    snapshot: bytes = field(repr=False)
    files: Mapping[Path, ArchivedFile]


def pack(backup: Backup, now_s: int) -> bytes:
    members = {
        MANIFEST: ArchivedFile(msgspec.json.encode(backup.manifest), 0o600),
        SNAPSHOT: ArchivedFile(backup.snapshot, 0o600),
    } | {f"{FILES}{path}": file for path, file in backup.files.items()}
    packed = BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, file in members.items():
            header = tarfile.TarInfo(name)
            header.size, header.mode, header.mtime = len(file.content), file.mode, now_s
            header.uname, header.gname = file.user, file.group
            archive.addfile(header, BytesIO(file.content))
    return packed.getvalue()


def unpack(packed: bytes, where: str) -> Backup:
    """Undo `pack`. Raises NewerFormat, and DataDamaged for anything that `pack` has not made."""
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
        files = {_path_of(name): file for name, file in members.items()}
        if not {*map(Path, (manifest.config, *(manifest.tls_files or ())))} <= files.keys():
            raise ValueError("a file of its manifest is missing")
    except (tarfile.TarError, msgspec.MsgspecError, LookupError, TypeError, ValueError) as error:
        raise DataDamaged(f"{where} was decrypted, but is not a backup of nefia") from error
    return Backup(manifest, snapshot, files)


def _members(packed: bytes) -> dict[str, ArchivedFile]:
    members = {}
    with tarfile.open(fileobj=BytesIO(packed), mode="r:") as archive:
        for header in archive:
            if not header.isfile() or header.issparse():
                raise ValueError(f"{header.name} is not a plain file")
            content = packed[header.offset_data : header.offset_data + header.size]
            members[header.name] = ArchivedFile(
                content, header.mode & 0o777, header.uname, header.gname
            )
    return members


def _path_of(name: str) -> Path:
    path = name.removeprefix(FILES)
    if not name.startswith(f"{FILES}/") or os.path.normpath(path) != path:
        raise ValueError(f"{name} is not below {FILES}/")
    return Path(path)

"""What an inviting member sends to a new machine, and how it collects that.

Every version of nefia reads this answer, and ignores the fields that it does not know. So a field
that a release lacks has a default, and one that is `UNSET` is not sent.
"""

import grp
import json
import os
import pwd
import stat
from pathlib import Path

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from nefia.base.errors import Overloaded
from nefia.base.text import (
    WILDCARDS,
    format_address,
    format_size,
    ip_of,
    is_loopback,
    parse_address,
)
from nefia.config import Config
from nefia.config.files.body import Body, is_large
from nefia.config.files.data import data_faults, refuse
from nefia.config.files.reading import collect
from nefia.config.files.sets import FileSet
from nefia.config.migrations import carried_over
from nefia.config.migrations.carried_over import Record
from nefia.config.parsing.writer import shared_part
from nefia.config.push.store import Version
from nefia.config.service_files import (
    File,
    directory_of,
    files_in_keys,
    files_of,
    group_decides,
    read_files,
)
from nefia.node.placement.member_health import Attachment
from nefia.services.virtual_ip.placement import own_attachments
from nefia.tls.certificates import untrusted
from nefia.tls.invitation import MAX_ANSWER_BYTES
from nefia.tls.keystore import OPERATOR_PIN, STATEMENTS, read_file
from nefia.tls.own_ca import read_certificates

ENVELOPE_BYTES = 1024
"""Room for what surrounds the answer on its line."""


class Peer(Struct):
    id: str
    address: str


class Owner(Struct):
    """Names, or numbers where the member has no name for them. "" is the daemon's own."""

    user: str
    group: str


class SentFile(Struct):
    """A `File` of the services."""

    path: str
    content: bytes
    mode: int
    group: str = ""
    optional: bool = False
    """True for a script, or a file that a command names. The machine may have one of its own."""
    owner: Owner | UnsetType = UNSET


class Http(Struct, omit_defaults=True):
    """The new node's `http:`."""

    listen: str
    hosts: tuple[str, ...] = ()


class JoinAnswer(Struct, kw_only=True):
    node_id: str
    cluster_id: str
    certificate: str
    authority: str
    bind_host: str
    peers: list[Peer]
    shared: str
    """The part of nefia.yaml that all nodes have."""
    shared_mode: int
    """The mode with which a machine of 0.9.0 writes its nefia.yaml."""
    files: list[SentFile]
    trust: dict[str, str] = {}
    """The pinned operator key and the accepted statements, by file name."""
    sealed_key: str = ""
    installed: Version | UnsetType = UNSET
    """The last push that the member has in force. `shared` and the files may be newer."""
    file_sets: tuple[FileSet, ...] | UnsetType = UNSET
    http: Http | UnsetType = UNSET
    remarks: tuple[str, ...] | UnsetType = UNSET
    """What the new machine's operator should know."""
    attachments: dict[str, tuple[Attachment, ...]] | UnsetType = UNSET
    """Where the inviting member puts the virtual IPs, under its id."""
    carried_over: Record = None
    """The services that are older than 0.10.0, or None if any may be."""

    def body(self) -> Body | None:
        """Return the contents of large `file_sets`, which follow the answer."""
        return Body(self.file_sets) if self.file_sets and is_large(self.file_sets) else None

    def encode(self) -> str:
        """Raises Overloaded if a new machine would not accept that much."""
        body = self.body()
        sent = replace(self, file_sets=body.described_sets()) if body else self
        text = json.dumps(msgspec.to_builtins(sent))
        if len(json.dumps(text)) > MAX_ANSWER_BYTES - ENVELOPE_BYTES:
            raise Overloaded(
                f"the services' files take more than {format_size(MAX_ANSWER_BYTES)} in transit",
                hint="list large files in files:, which holds more",
            )
        return text

    @classmethod
    def decode(cls, text: bytes) -> JoinAnswer:
        """Raises ValueError."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(f"the answer is malformed: {error}") from None

    def version(self) -> Version:
        """Return the push that the files include. A witness gets no files."""
        return Version() if self.installed is UNSET else self.installed


class Newcomer(Struct):
    """The machine that an answer is for."""

    node_id: str
    address: str
    is_witness: bool


def answer_for(
    new: Newcomer,
    config: Config,
    installed: Version,
    *,
    cluster_id: str,
    peers: list[Peer],
    certificate: bytes,
    sealed_key: str,
) -> JoinAnswer:
    """Return an answer with `config`, which is in force, and with the files on this disk.

    Raises NefiaError, OSError and ValueError.
    """
    assert config.path is not None, "only the file of a daemon names certificates"
    assert config.cluster.tls_ca_file is not None
    directory = directory_of(config)
    is_server = not new.is_witness
    if is_server:
        refuse(data_faults(config))
    copied = read_files(config, files_of(config)) if is_server else {}
    needed = files_in_keys(config.services)
    trust = [path for name in (OPERATOR_PIN, STATEMENTS) if (path := directory / name).exists()]
    http = _http_for(new, config)
    attachments = own_attachments(config)
    remarks = []
    if config.http.listen and not http:
        remarks.append(
            f"http: is not copied, because {config.http.listen} is not an address of this machine; "
            "add it to nefia.yaml"
        )
    return JoinAnswer(
        node_id=new.node_id,
        cluster_id=cluster_id,
        certificate=certificate.decode(),
        authority=read_certificates(config.cluster.tls_ca_file),
        bind_host=parse_address(config.cluster.bind_addr)[0],
        peers=peers,
        shared=untrusted(lambda: shared_part(config.text, directory, for_witness=new.is_witness)),
        shared_mode=0o600,
        files=[sent(path, file, is_optional=path not in needed) for path, file in copied.items()],
        trust={path.name: read_file(path).decode() for path in trust},
        sealed_key=sealed_key,
        installed=installed if is_server and directory / STATEMENTS in trust else UNSET,
        file_sets=(collect(config) or UNSET) if is_server else UNSET,
        http=http or UNSET,
        remarks=tuple(remarks) or UNSET,
        attachments={config.node_id: attachments} if attachments else UNSET,
        carried_over=carried_over.read(config) if is_server else {},
    )


def sent(path: Path, file: File, *, is_optional: bool) -> SentFile:
    """Return `file`, which was read from `path`, with its owner. Raises OSError."""
    found = path.stat()
    user = _user_name(_uid_of_copy(path, found, file))
    # If the group decides who may read the file, `file.group` names the right group already.
    group = "" if group_decides(file.mode) else _group_name(found.st_gid)
    return SentFile(
        path=str(path),
        content=file.content,
        mode=file.mode,
        group=file.group,
        optional=is_optional,
        owner=Owner(user, group) if user or group else UNSET,
    )


def _uid_of_copy(path: Path, found: os.stat_result, file: File) -> int:
    """Return the user who has to own the copy. That is usually the owner of the original.

    But root's 0644 file may lie in a service's 0700 directory. `File.read` then narrows the mode
    to 0600, and the service can read the copy only if it owns the copy.
    """
    was_narrowed = found.st_mode & stat.S_IROTH and not file.mode & stat.S_IROTH
    if was_narrowed and found.st_uid == os.geteuid():
        for parent in path.resolve().parents:
            directory = parent.stat()
            if not directory.st_mode & stat.S_IXOTH:
                return directory.st_uid
    return found.st_uid


def _user_name(uid: int) -> str:
    if uid == os.geteuid():
        return ""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _group_name(gid: int) -> str:
    if gid == os.getegid():
        return ""
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def _http_for(new: Newcomer, config: Config) -> Http | None:
    """Return this member's `http:` with the new machine's address and name in place of its own.

    Return None if it listens on an address that has no known counterpart there.
    """
    if not config.http.listen:
        return None
    cluster = config.cluster
    new_host = parse_address(new.address)[0]
    own = {parse_address(each)[0] for each in (cluster.bind_addr, cluster.advertise_addr)}
    host, port = parse_address(config.http.listen)
    if host in own and host not in WILDCARDS:
        host = new_host
    elif not (host in WILDCARDS or is_loopback(host)):
        return None

    def renamed(name: str) -> str:
        first, dot, domain = name.partition(".")
        if name in own and ip_of(new_host) is None:
            return new_host
        return f"{new.node_id}{dot}{domain}" if first == config.node_id else name

    return Http(format_address(host, port), tuple(map(renamed, config.http.hosts)))

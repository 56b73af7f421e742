"""Reads and writes certificate and key files. The module does not import OpenSSL."""

import os
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from attrs import frozen

from nefia.base import secret_files
from nefia.base.atomic_files import write_atomically
from nefia.base.errors import Conflict, Permission, TLSFailed
from nefia.base.secret_files import clean_pem
from nefia.base.text import printable

CERT = "cluster-cert.pem"
KEY = "cluster-key.pem"
CA = "cluster-ca.pem"
CA_KEY = "cluster-ca-key.pem"
OPERATOR_KEY = "operator-key.pem"
OPERATOR_PIN = "operator-pub.pem"
"""The file names that nefia's commands write."""
STATEMENTS = "statements.json"
"""The signed statements that the daemon has accepted. The name is the format's version."""

MODES = {
    CERT: 0o644,
    KEY: 0o600,
    CA: 0o644,
    CA_KEY: 0o600,
    OPERATOR_KEY: 0o600,
    OPERATOR_PIN: 0o644,
    STATEMENTS: 0o644,
}
MAX_FILE_BYTES = 1024 * 1024


@frozen
class TlsFiles:
    """The paths of a node's certificate, its private key and the CA certificate."""

    cert: Path
    key: Path
    ca: Path


def tls_paths(directory: Path) -> dict[str, str]:
    """Return the three `tls_*_file` keys of nefia.yaml for the files in `directory`."""
    names = {"tls_cert_file": CERT, "tls_key_file": KEY, "tls_ca_file": CA}
    return {key: str(directory / name) for key, name in names.items()}


def why_not_pem(content: bytes, wanted: str) -> str:
    """Explain, after a file's name, why no `wanted` ("certificate") could be loaded from it."""
    if re.match(rb"\x30[\x81\x82]|\x30.\x02\x01", content, re.DOTALL):  # An ASN.1 SEQUENCE.
        return f"is binary (DER or PKCS #12), not PEM; convert the {wanted} with openssl"
    labels = dict.fromkeys(re.findall(r"-----BEGIN ([A-Z0-9 ]+)-----", clean_pem(content).decode()))
    if labels and not any(label.endswith(wanted.upper()) for label in labels):
        return f"holds no {wanted}, only: {printable(', '.join(labels))}"
    return f"holds no {wanted} in PEM form that can be read"


@contextmanager
def pem_in_memory(content: bytes) -> Iterator[str]:
    """Yield a path to the cleaned `content`, for the `ssl` module, which loads only from paths."""
    from nefia.base.linux import memfd_create

    with open(memfd_create("pem"), "wb", buffering=0) as file:
        os.set_inheritable(file.fileno(), False)
        file.write(clean_pem(content))
        yield f"/proc/self/fd/{file.fileno()}"


def read_file(path: Path, *, is_private: bool = False) -> bytes:
    """Return the content of a certificate or key file. Raises Permission and TLSFailed."""
    try:
        return secret_files.read_file(path, MAX_FILE_BYTES, is_private=is_private)
    except secret_files.OversizedFile as error:
        raise TLSFailed(f"{path} {error}") from None
    except (OSError, secret_files.UnusableFile) as error:
        raise Permission(f"{path} {secret_files.why_unusable(error)}") from None


def read_secret(path: Path) -> bytes:
    """Like `read_file`, for a key that no other user may read or own."""
    return read_file(path, is_private=True)


def write_files(directory: Path, files: Mapping[str, bytes], *, replace: bool = False) -> None:
    """Write each file atomically. No file is ever more readable than its mode in `MODES` allows.

    Raises Conflict if one exists and `replace` is false, and Permission.
    """
    existing = [directory / name for name in files if (directory / name).exists()]
    if existing and not replace:
        raise Conflict(
            f"{existing[0]} already exists", hint="choose another directory, or see --help"
        )
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, content in files.items():
            write_atomically(directory / name, content, MODES[name])
    except OSError as error:
        raise Permission(
            f"{directory} cannot be written to: {error.strerror}", changed="unknown"
        ) from None


def write_file(
    path: Path, content: bytes, mode: int, *, owner_of: Path | None = None, gid: int | None = None
) -> None:
    """Write one file atomically, with the given mode. Raises Permission.

    For `owner_of` and `gid`, see `write_atomically`.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, content, mode, owner_of, gid)
    except OSError as error:
        raise Permission(f"{path} cannot be written: {error.strerror}", changed="unknown") from None


def replace_file(path: Path, content: bytes) -> None:
    """Replace an operator's file atomically, and keep its mode, owner and symlinks to it."""
    try:
        target = path.resolve(strict=True)
        mode = stat.S_IMODE(target.stat().st_mode)
    except OSError as error:
        raise Permission(f"{path} cannot be read: {error.strerror}") from None
    write_file(target, content, mode, owner_of=target)

"""The operator key, which signs what one node tells all others to do: a push or a CA rotation.

A member's certificate is not enough for that, because the daemon uses it all the time and a witness
has one too. So a node acts on a `Statement` only if it was signed by the key that its own root user
has pinned. Both files are beside nefia.yaml: `keystore.OPERATOR_KEY` on the nodes that may sign,
and `keystore.OPERATOR_PIN`, the public key, on all nodes.
"""

import json
import os
import stat
import time
from base64 import b64decode, b64encode
from functools import partial
from pathlib import Path

from attrs import evolve

from nefia.base.errors import InvalidArgument, NotFound, Permission, TLSFailed
from nefia.base.secret_files import clean_pem
from nefia.base.system import OTHERS_ANY
from nefia.state.records import Statement
from nefia.tls.certificates import DER, SUBJECT_PUBLIC_KEY_INFO, private_key_pem, untrusted
from nefia.tls.keystore import OPERATOR_KEY, OPERATOR_PIN, read_file, why_not_pem
from nefia.tls.openssl import ed25519, serialization

_PURPOSE = "nefia: statement, 1"
"""The first item of what is signed. Its number is the version of that layout."""
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH


def new_files() -> dict[str, bytes]:
    """Create a key, and return its two files for `keystore.write_files`."""
    key = ed25519.Ed25519PrivateKey.generate()
    return {OPERATOR_KEY: private_key_pem(key), OPERATOR_PIN: pin_of(key.public_key())}


def pin_of(key: ed25519.Ed25519PublicKey) -> bytes:
    """Return the content of the file that pins `key`."""
    return key.public_bytes(serialization.Encoding.PEM, SUBJECT_PUBLIC_KEY_INFO)


def format_public_key(key: ed25519.Ed25519PublicKey) -> str:
    """Return the key as one word, which is also the middle line of its PEM file."""
    return b64encode(key.public_bytes(DER, SUBJECT_PUBLIC_KEY_INFO)).decode()


def parse_public_key(text: str) -> ed25519.Ed25519PublicKey:
    """Undo `format_public_key`. Raises InvalidArgument."""
    try:
        key = untrusted(lambda: serialization.load_der_public_key(b64decode(text)))
    except ValueError:
        key = None
    if not isinstance(key, ed25519.Ed25519PublicKey):
        raise InvalidArgument(
            "the public key is incomplete or garbled",
            hint="copy the whole line that `nefia cert operator-key` printed",
        )
    return key


def require_key(directory: Path) -> ed25519.Ed25519PrivateKey:
    """Load the private key. Raises NotFound, Permission and TLSFailed."""
    path = directory / OPERATOR_KEY
    try:
        found = path.stat()
    except FileNotFoundError:
        raise NotFound(
            f"this node has no operator key: {path} is missing",
            hint="run the command on a member that has it. If none has, create one with "
            "`nefia cert operator-key`",
        ) from None
    except OSError as error:
        raise Permission(f"{path} cannot be read: {error.strerror}", hint="use sudo") from None
    if found.st_uid != os.geteuid():
        owner = f"the user {found.st_uid}" if found.st_uid else "root"
        raise Permission(f"only {owner} may use {path}", hint=f"run the command as {owner}")
    if found.st_mode & OTHERS_ANY:
        mode = stat.S_IMODE(found.st_mode)
        raise Permission(
            f"{path} may be read by others (mode {mode:04o})", hint=f"chmod 0600 {path}"
        )
    content = read_file(path)
    try:
        key = untrusted(partial(serialization.load_pem_private_key, clean_pem(content), None))
    except ValueError:
        raise TLSFailed(f"{path} {why_not_pem(content, 'private key')}") from None
    if not isinstance(key, ed25519.Ed25519PrivateKey):
        raise TLSFailed(f"{path} is not an operator key, which is of the type Ed25519")
    return key


def require_pin(directory: Path) -> ed25519.Ed25519PublicKey:
    """Load the public key that this node trusts. Raises NotFound, Permission and TLSFailed."""
    path = directory / OPERATOR_PIN
    if not os.path.exists(path):
        raise NotFound(
            f"no operator key is pinned: {path} is missing",
            hint="run `nefia cert operator-key` on one member, and the line that it prints on all "
            "others",
        )
    content = read_file(path)
    found = path.stat()
    if found.st_uid not in (0, os.geteuid()) or found.st_mode & _OTHERS_WRITE:
        raise Permission(
            f"{path} may be changed by another user", hint="give it to root, with the mode 0644"
        )
    try:
        key = untrusted(partial(serialization.load_pem_public_key, clean_pem(content)))
    except ValueError:
        raise TLSFailed(f"{path} {why_not_pem(content, 'public key')}") from None
    if not isinstance(key, ed25519.Ed25519PublicKey):
        raise TLSFailed(f"{path} is not an operator key, which is of the type Ed25519")
    return key


def sign(directory: Path, cluster_id: str, kind: str, version: int, body: bytes) -> Statement:
    """Sign a statement for one cluster. Raises like `require_key`."""
    statement = Statement(kind, version, int(time.time()), body, b"")
    signature = require_key(directory).sign(_signed_bytes(cluster_id, statement))
    return evolve(statement, signature=signature)


def require_signed(directory: Path, cluster_id: str, statement: Statement) -> None:
    """Raise Permission unless the pinned key signed `statement`, or raise like `require_pin`."""
    key = require_pin(directory)
    try:
        untrusted(partial(key.verify, statement.signature, _signed_bytes(cluster_id, statement)))
    except ValueError:
        raise Permission(
            f"the signature is not that of the operator key in {directory / OPERATOR_PIN}",
            hint="`nefia cert operator-key` shows each node's key; all must pin the same one",
        ) from None


def _signed_bytes(cluster_id: str, statement: Statement) -> bytes:
    head = [_PURPOSE, cluster_id, statement.kind, statement.version, statement.signed_s]
    return json.dumps(head).encode() + b"\n" + statement.body

"""The keys and certificates that `nefia restore` makes for a cluster's new first node.

A backup may hold three private keys: the node's, the CA's, and the *operator key*, which signs
configuration pushes. The *pin* is the file with the public operator key that the node trusts.
"""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from nefia.base.errors import DataDamaged
from nefia.base.secret_files import clean_pem
from nefia.base.text import format_second
from nefia.storage.backup.archive import ArchivedFile, Backup, Manifest
from nefia.storage.snapshot.backup import Summary
from nefia.tls import certificates, operator_key, own_ca
from nefia.tls.context import require_working_files
from nefia.tls.keystore import CA_KEY, MODES, OPERATOR_KEY, OPERATOR_PIN, TlsFiles
from nefia.tls.openssl import serialization


def mismatched_keys(manifest: Manifest, files: Mapping[Path, ArchivedFile]) -> dict[Path, str]:
    """Return the private keys that the cluster cannot sign with, and a clause that says why."""
    if manifest.tls_files is None:
        return {}
    ca, pin = Path(manifest.tls_files[-1]), Path(manifest.config).with_name(OPERATOR_PIN)
    ca_key, own_key, found = ca.with_name(CA_KEY), pin.with_name(OPERATOR_KEY), {}
    if ca_key in files and not _is_ca_key(files[ca_key].content, files[ca].content):
        found[ca_key] = f"{ca_key} is not a usable key of any CA in {ca}"
    if {own_key, pin} <= files.keys() and not _is_pair(files[own_key].content, files[pin].content):
        found[own_key] = f"{own_key} is not the key that {pin} pins"
    return found


def _is_ca_key(key: bytes, cas: bytes) -> bool:
    with suppress(ValueError):
        public = certificates.private_key(key).public_key()
        return any(ca.public_key() == public for ca in certificates.parse_certificates(cas))
    return False


def _is_pair(key: bytes, pin: bytes) -> bool:
    load_key = partial(serialization.load_pem_private_key, clean_pem(key), None)
    load_pin = partial(serialization.load_pem_public_key, clean_pem(pin))
    with suppress(ValueError):
        return certificates.untrusted(load_key).public_key() == certificates.untrusted(load_pin)
    return False


def with_new_keys(
    backup: Backup, summary: Summary, tell: Callable[[str], None]
) -> dict[Path, ArchivedFile]:
    """Return the backup's files, with new keys in place of those that cannot or must not be used.

    The lost machine has the node's old key. The cluster's own CA and the operator key are replaced
    if the backup lacks their private keys, since no other node is left that trusts them. A
    mismatched key counts as missing. `tell` gets a sentence for each of these cases.
    """
    manifest, files = backup.manifest, dict(backup.files)
    if manifest.tls_files is None:
        return files
    for path, why in mismatched_keys(manifest, files).items():
        tell(f"The backup's {why}, so it counts as missing and is not restored.")
        del files[path]
    directory = Path(manifest.config).parent
    if directory / OPERATOR_PIN in files and directory / OPERATOR_KEY not in files:
        tell("The backup has no operator key, so the new cluster gets a new one.")
        files |= {
            directory / n: ArchivedFile(new, MODES[n])
            for n, new in operator_key.new_files().items()
        }
    tls = TlsFiles(*map(Path, manifest.tls_files))
    not_before_s = summary.info.place.configuration.not_before(manifest.node_id)
    now = datetime.fromtimestamp(max(time.time(), not_before_s), UTC)
    try:
        issued = _issue(files, tls, manifest.node_id, now, tell)
    except ValueError as error:
        raise DataDamaged(f"the backup's certificates cannot be used: {error}") from None
    if not issued:  # The operator may have put a newer certificate from the other CA in place.
        for path in filter(os.path.exists, {tls.cert, tls.key, tls.ca}):
            del files[path]
    elif not_before_s > time.time() + certificates.CERTIFICATE_CLOCK_SKEW.total_seconds():
        tell(
            f"The new certificate begins at {format_second(not_before_s)}, since earlier ones for "
            f"{manifest.node_id} are revoked. No other node accepts it before then. Unless this "
            "machine's clock is behind, restore another node's backup instead."
        )
    if not issued and tls.ca.with_name(CA_KEY) not in files:
        tell(
            "The backup has no CA key, and the CA stays because it was made by hand. Issue the "
            "other nodes' certificates on the machine that has the CA key, or copy the key here to "
            "use nefia cluster invite. If the key is lost, replace the CA."
        )
    files |= issued
    # This machine's own files are tried with nefia.yaml, once that is written.
    if files.keys() >= {tls.cert, tls.key, tls.ca}:
        require_working_files(
            certificate=files[tls.cert].content,
            key=files[tls.key].content,
            ca=files[tls.ca].content,
            what=f"the backup's {tls.cert}",
            hint=f"put working files at {tls.cert}, {tls.key} and {tls.ca}, and restore again",
        )
    return files


def _issue(
    files: Mapping[Path, ArchivedFile],
    tls: TlsFiles,
    node_id: str,
    now: datetime,
    tell: Callable[[str], None],
) -> dict[Path, ArchivedFile]:
    """Return a new certificate and key, or nothing if another CA issues them. Raises ValueError."""
    cas = certificates.parse_certificates(files[tls.ca].content)
    old = certificates.parse_certificates(files[tls.cert].content)[0]
    if (issuer := own_ca.own_issuer(old, cas)) is None:
        return {}
    new, key_path = dict[Path, ArchivedFile](), tls.ca.with_name(CA_KEY)
    key = files[key_path].content if key_path in files else b""
    public = certificates.private_key(key).public_key() if key else None
    if signer := certificates.ca_with_key(cas, public):
        pair = certificates.KeyPair(own_ca.pem_of(signer), key)
    elif own_ca.belongs_on_member(issuer):
        tell("The backup has no CA key, so the new cluster gets a new CA.")
        name = f"{own_ca.CLUSTER_CA_PREFIX}{node_id}"[: certificates.MAX_NAME_CHARACTERS]
        pair = certificates.make_ca(name, certificates.CA_LIFETIME, now)
        new |= {
            tls.ca: ArchivedFile(pair.certificate, 0o644),
            key_path: ArchivedFile(pair.key, 0o600),
        }
    else:
        return {}
    if sum(map(own_ca.belongs_on_member, cas)) > 1:  # A rotation was under way.
        new[tls.ca] = ArchivedFile(pair.certificate, 0o644)
    described = certificates.describe(old)
    lifetime = own_ca.lifetime_of(described)
    own = certificates.make_node(pair, node_id, lifetime, now, is_witness=described.is_witness)
    if tls.cert == tls.key:
        return new | {tls.key: ArchivedFile(own.certificate + own.key, 0o600)}
    return new | {
        tls.cert: ArchivedFile(own.certificate, 0o644),
        tls.key: ArchivedFile(own.key, 0o600),
    }

"""Loads and validates a node's certificate, private key and CA certificates.

Any problem that would fail every handshake is found here, by trying one: when the daemon starts,
in `nefia config check`, and before changed files replace working ones. Validity in time is the
exception. An expired certificate or a wrong clock can be fixed while the daemon runs, so it is only
a warning.
"""

import stat
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import NoReturn

from attrs import asdict, evolve, frozen

from nefia.api.remarks import daemon as remarks
from nefia.api.remarks.remark import Notice, StatusWarning
from nefia.base.errors import TLSFailed
from nefia.base.secret_files import UnusableFile, read_file, why_unusable
from nefia.tls.certificates import (
    CERTIFICATE_CLOCK_SKEW,
    Description,
    describe,
    parse_certificates,
    parse_private_key,
    untrusted,
)
from nefia.tls.context import NO_CONNECTION, KeyMaterial, key_material, try_handshake
from nefia.tls.keystore import MAX_FILE_BYTES, TlsFiles, why_not_pem
from nefia.tls.openssl import PrivateKeyTypes, crypto, x509

WARNING_TIME = timedelta(days=30)
WARNING_SHARE = 3
"""The expiry warning begins when less than `WARNING_TIME` and less than a third of the lifetime are
left. The third suits certificates that last hours and are renewed automatically."""
CA_NOTICE_TIME = timedelta(days=365)
"""Replacing a CA may take planning, and its last certificates end with it."""

NO_CHECK_TIME = 0x200000
PARTIAL_CHAIN = crypto.X509StoreFlags.PARTIAL_CHAIN
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME and _PARTIAL_CHAIN: X509_VERIFY_PARAM_set_flags(3). The
second lets an intermediate CA in `tls_ca_file` act as a root."""


@frozen(kw_only=True)
class Credentials(KeyMaterial):
    """Key material with which a handshake succeeds."""

    path: tuple[Description, ...]
    """The verified chain, from the node's own certificate to a trusted CA. If the files have a
    renewed copy of a CA, it stands in for the copy that it follows."""

    @property
    def expires_at(self) -> datetime:
        return min(each.not_after for each in self.path)

    def warning(self, now: datetime) -> StatusWarning | None:
        """Return a warning if a certificate in the chain is not valid now or expires soon.

        It names a CA that ends no later than the node's certificate, since no renewal helps then.
        """
        own = self.path[0]
        ending = min(reversed(self.path), key=lambda each: each.not_after)
        for each in reversed(self.path):
            if now >= each.not_after:
                kind = remarks.CertificateExpired if each is own else remarks.CaExpired
                return kind(each.subject, each.not_after)
        for each in self.path:
            if now + CERTIFICATE_CLOCK_SKEW < each.not_before:
                return remarks.CertificateNotYetValid(each.subject)
        name = ending.subject
        end = ending.not_after
        if ending is own and own.is_provisional:
            return remarks.CertificateProvisional(end)
        if ending is own:
            return remarks.CertificateExpiring(name, end) if _ends_soon(own, now) else None
        return remarks.CaExpiring(name, end) if _ends_soon(ending, now) else None

    def notice(self, now: datetime) -> Notice | None:
        """Return a notice if a CA in the chain ends within a year, until a warning takes over."""
        ca = min(self.path[1:], key=lambda each: each.not_after, default=None)
        if ca is None or ca.not_after - now > CA_NOTICE_TIME:
            return None
        is_warned = isinstance(self.warning(now), remarks.CaExpiring | remarks.CaExpired)
        return None if is_warned else remarks.CaEndsWithinYear(ca.subject, ca.not_after)


def _ends_soon(certificate: Description, now: datetime) -> bool:
    lifetime = certificate.not_after - certificate.not_before
    return certificate.not_after - now < min(WARNING_TIME, lifetime / WARNING_SHARE)


def load_credentials(files: TlsFiles, node_id: str = "") -> Credentials:
    """Load the credentials of `node_id`, or of any node if it is empty.

    Raises TLSFailed. Its message names the file, and its detail `key` the configuration key.
    """
    ca = _File(files.ca, "tls_ca_file")
    cert = _File(files.cert, "tls_cert_file")
    cas = ca.certificates()
    key_file = _File(files.key, "tls_key_file")
    material = key_material(cert.certificates(), key_file.private_key(), cas)
    own = material.certificate
    # TLS ignores names. `net.trust` checks them once a peer says which node it is.
    if node_id and (ids := describe(own).node_ids) and node_id not in ids:
        cert.refuse(f"is the certificate of {', '.join(sorted(ids))}, and this node is {node_id}")
    try:
        path = try_handshake(material)
    except TLSFailed as error:
        if own.public_key() != material.key.public_key():
            key_file.refuse(f"is not the key of {files.cert}")
        cert.refuse(f"{NO_CONNECTION}: {error.message}")
    return Credentials(**asdict(material, recurse=False), path=_with_renewed_cas(material, path))


def _with_renewed_cas(
    material: KeyMaterial, path: tuple[Description, ...]
) -> tuple[Description, ...]:
    """Return the chain that handshakes will use last.

    A CA is renewed by a second certificate with the same name and key. OpenSSL changes to that copy
    when the first ends, so that end is no reason for a warning.
    """
    copies = [*map(describe, (*material.chain, *material.cas))]
    while ending := min(path[1:], key=lambda each: each.not_after, default=None):
        end = ending.not_after
        if not any(each.subject == ending.subject and each.not_after > end for each in copies):
            break
        try:
            own, *cas = try_handshake(material, at=end + timedelta(seconds=1))
        except TLSFailed:
            break
        if not all(each.is_valid_at(end) for each in cas):
            break
        began = max(each.not_before for each in path[1:])
        path = (own, *(evolve(each, not_before=min(each.not_before, began)) for each in cas))
    return path


def trust_store(cas: tuple[x509.Certificate, ...]) -> crypto.X509Store:
    """Return a store that trusts these CAs and ignores validity in time."""
    store = crypto.X509Store()
    store.set_flags(NO_CHECK_TIME | PARTIAL_CHAIN)
    for ca in cas:
        store.add_cert(crypto.X509.from_cryptography(ca))
    return store


def verify_chain(
    certificate: x509.Certificate, chain: list[x509.Certificate], store: crypto.X509Store
) -> None:
    """Raise X509StoreContextError unless another node's `certificate` chains to a CA in `store`."""
    context = crypto.X509StoreContext(
        store,
        crypto.X509.from_cryptography(certificate),
        [crypto.X509.from_cryptography(each) for each in chain],
    )
    context.verify_certificate()


@frozen
class _File:
    """One of the three mTLS files, whose errors name the file."""

    path: Path
    key: str
    """The configuration key that names the file."""

    def refuse(self, why: str) -> NoReturn:
        raise TLSFailed(f"{self.path} {why}", key=self.key)

    def certificates(self) -> tuple[x509.Certificate, ...]:
        content = self._read(is_private=False)
        try:
            certificates = parse_certificates(content)
            for certificate in certificates:
                untrusted(partial(describe, certificate))
        except ValueError:
            self.refuse(why_not_pem(content, "certificate"))
        return certificates

    def private_key(self) -> PrivateKeyTypes:
        """Load the key, which other users must not be able to read."""
        content = self._read(is_private=True)
        try:
            return parse_private_key(content)
        except TypeError:
            self.refuse("is protected by a passphrase; remove it with `openssl pkey`")
        except ValueError:
            self.refuse(why_not_pem(content, "private key"))

    def _read(self, *, is_private: bool) -> bytes:
        try:
            content = read_file(self.path, MAX_FILE_BYTES, is_private=is_private)
            if self.path.stat().st_mode & stat.S_IWOTH:
                self.refuse(f"may be changed by everybody; chmod o-w {self.path}")
        except (OSError, UnusableFile) as error:
            self.refuse(why_unusable(error))
        return content

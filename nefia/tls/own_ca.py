"""nefia's own CA: how it is recognized, where its key is, and how it renews a certificate.

A renewal keeps the node's key. So no private key travels, a revoked key stays revoked, and one
atomic write installs the result. The earlier certificates are kept, because a wrong clock may have
caused the renewal. Once the clock is corrected, the new certificate lies in the future, and the
node falls back to an earlier one.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

from attrs import evolve

from nefia.base.errors import Permission, TLSFailed
from nefia.tls.certificates import (
    CERTIFICATE_CLOCK_SKEW,
    Description,
    KeyPair,
    ca_with_key,
    describe,
    parse_certificates,
    private_key,
    sign_node,
    untrusted,
)
from nefia.tls.context import require_working
from nefia.tls.credentials import Credentials, load_credentials
from nefia.tls.keystore import CA_KEY, TlsFiles, read_file, read_secret, replace_file, write_file
from nefia.tls.openssl import ec, serialization, x509

CLUSTER_CA_PREFIX = "nefia "
"""The start of the common name of a CA whose key belongs on a member, as `init --tls` and
`rotate-ca` create it. The key of a CA from `nefia cert ca` is meant to be kept elsewhere."""

RENEWAL_SPREAD = 0.05
"""The share of a certificate's life by which its renewal may be delayed."""
MAX_PREVIOUS = 4
"""How many earlier certificates are kept, so that a valid one survives several wrong renewals."""

_CA_EXTENSIONS = [x509.SubjectKeyIdentifier, x509.BasicConstraints, x509.KeyUsage]
_NODE_EXTENSIONS = [
    *_CA_EXTENSIONS,
    x509.ExtendedKeyUsage,
    x509.SubjectAlternativeName,
    x509.AuthorityKeyIdentifier,
]
"""The extensions that every release of nefia writes, in its order. They tell its certificates from
those of other programs."""


def pem_of(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def read_certificates(path: Path) -> str:
    """Return a file's certificates in PEM, to be sent to another machine.

    The file may hold a private key too, which is left out. Raises Permission and ValueError.
    """
    return b"".join(map(pem_of, parse_certificates(read_file(path)))).decode()


def key_of(certificate: x509.Certificate) -> str:
    """Return the fingerprint of the certificate's key, by which a CA is identified."""
    return describe(certificate).key_fingerprint


def parse_certificate(pem: bytes) -> x509.Certificate:
    """Parse one certificate from another node. Raises TLSFailed."""
    try:
        [certificate] = parse_certificates(pem)
        untrusted(partial(describe, certificate))
    except ValueError as error:
        raise TLSFailed(f"this is not one certificate in PEM: {error}") from None
    return certificate


def own_issuer(
    certificate: x509.Certificate, cas: tuple[x509.Certificate, ...]
) -> x509.Certificate | None:
    """Return the CA that signed a node's certificate, or None unless nefia has created both."""
    if not _has_extensions(certificate, _NODE_EXTENSIONS):
        return None
    own = (ca for ca in cas if _has_extensions(ca, _CA_EXTENSIONS) and _has_signed(ca, ca))
    return next((ca for ca in own if _has_signed(ca, certificate)), None)


def _has_extensions(certificate: x509.Certificate, kinds: Sequence[type]) -> bool:
    return [type(each.value) for each in certificate.extensions] == kinds


def _has_signed(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        untrusted(partial(certificate.verify_directly_issued_by, ca))
    except ValueError:
        return False
    return True


def belongs_on_member(ca: x509.Certificate) -> bool:
    return describe(ca).subject.startswith(f"CN={CLUSTER_CA_PREFIX}")


def load_ca(files: TlsFiles) -> KeyPair:
    """Load the CA whose key is beside `tls_ca_file`. Raises TLSFailed."""
    path = files.ca.with_name(CA_KEY)
    try:
        key = read_secret(path)
        public = private_key(key).public_key()
        cas = parse_certificates(read_file(files.ca))
    except (Permission, ValueError) as error:
        raise TLSFailed(f"this member cannot use the CA key: {error}") from None
    if ca := ca_with_key(cas, public):
        return KeyPair(pem_of(ca), key)
    raise TLSFailed(f"{path} is not the key of a CA in {files.ca}")


def lifetime_of(certificate: Description) -> timedelta:
    """Return the lifetime that a successor gets."""
    return certificate.full_lifetime or certificate.not_after - certificate.not_before


def is_half_over(certificate: Description, now: datetime) -> bool:
    return now - certificate.not_before >= certificate.not_after - now


def is_due(credentials: Credentials, now: datetime) -> bool:
    """Return whether half of the certificate's life is over, and its CA lives longer.

    The random serial number adds a little, so that the members do not all reconnect at once.
    """
    own = credentials.path[0]
    ca = credentials.path[-1]
    share = 0.5 + RENEWAL_SPREAD * (int(own.serial, 16) % 1000) / 1000
    return own.not_after < ca.not_after and now >= own.not_before + lifetime_of(own) * share


def certify(
    ca: KeyPair,
    old: x509.Certificate,
    node_id: str,
    lifetime: timedelta,
    now: datetime,
    *,
    is_provisional: bool = False,
) -> bytes:
    """Return a certificate with the key and role of `old`. Raises TLSFailed for another node's."""
    key = old.public_key()
    described = describe(old)
    if described.node_ids != {node_id} or not isinstance(key, ec.EllipticCurvePublicKey):
        raise TLSFailed(f"the certificate is not one that nefia has issued to {node_id}")
    is_witness = described.is_witness
    try:
        return sign_node(
            ca, node_id, key, lifetime, now, is_witness=is_witness, is_provisional=is_provisional
        )
    except ValueError as error:
        raise TLSFailed(str(error)) from None


def _require_issuer(ca: KeyPair, old: x509.Certificate) -> Description:
    if (issuer := own_issuer(old, parse_certificates(ca.certificate))) is None:
        raise TLSFailed("the certificate was not issued by nefia with this member's CA key")
    return describe(issuer)


def renew(ca: KeyPair, old: x509.Certificate, node_id: str, now: datetime) -> bytes:
    """Return a successor of `old` with the same key and lifetime. Raises TLSFailed."""
    described = describe(old)
    _require_issuer(ca, old)
    lifetime = lifetime_of(described)
    # A third instead of a half allows for clocks that differ.
    if now < described.not_before + lifetime / 3:
        raise TLSFailed(
            "the certificate is not due for renewal; are the clocks of both machines right?"
        )
    return certify(ca, old, node_id, lifetime, now)


def renew_late(
    ca: KeyPair, old: x509.Certificate, node_id: str, now: datetime, *, is_provisional: bool
) -> bytes:
    """Like `renew`, for a certificate that has expired, lies in the future or is provisional."""
    if now + CERTIFICATE_CLOCK_SKEW < _require_issuer(ca, old).not_before:
        raise TLSFailed("the CA was created at a later date; are all clocks right?")
    return certify(ca, old, node_id, lifetime_of(describe(old)), now, is_provisional=is_provisional)


def install(
    files: TlsFiles, node_id: str, old: x509.Certificate, new: x509.Certificate, now: datetime
) -> None:
    """Replace the certificate `old` in the node's file. Raises TLSFailed and Permission.

    `new` comes from another node, so it must be valid now, trusted here and for the same key.
    """
    found = load_credentials(files, node_id)
    described = describe(new)
    if found.certificate != old:
        raise TLSFailed(f"{files.cert} has changed, and is not loaded yet")
    if read_file(files.cert).count(b"-----BEGIN") != 1:
        raise TLSFailed(
            f"{files.cert} holds more than the certificate, so nefia does not rewrite it"
        )
    if described.node_ids != {node_id} or own_issuer(new, found.cas) is None:
        raise TLSFailed("the new certificate is for another node or CA")
    require_working(evolve(found, certificate=new), "the new certificate")
    if described.is_witness != found.path[0].is_witness:
        raise TLSFailed("the new certificate is for another role")
    if not described.is_valid_at(now):
        raise TLSFailed("the new certificate is not valid now; are all clocks right?")
    if not found.path[0].is_provisional:
        # If `new` is itself an earlier certificate, it sorts first and so stays among the kept
        # ones. Otherwise a crash between the two writes could lose it.
        earlier = sorted(_previous(files), key=lambda each: each != new)
        kept = [old, *(each for each in earlier if each != old)][:MAX_PREVIOUS]
        write_file(previous_path(files), b"".join(map(pem_of, kept)), 0o644, owner_of=files.cert)
    replace_file(files.cert, pem_of(new))


def previous_path(files: TlsFiles) -> Path:
    return Path(f"{files.cert.resolve()}.previous")


def _previous(files: TlsFiles) -> tuple[x509.Certificate, ...]:
    """Return the earlier certificates, the newest first. A damaged file has none."""
    with suppress(Permission, TLSFailed, ValueError):
        found = parse_certificates(read_file(previous_path(files)))
        untrusted(lambda: [*map(describe, found)])
        return found
    return ()


def fallback(
    files: TlsFiles, current: Credentials, now: datetime, first_second: int
) -> x509.Certificate | None:
    """Return an earlier certificate that is valid now, and differs only in its dates.

    One that began before `first_second` is revoked.
    """
    own = current.path[0]
    issuer = own_issuer(current.certificate, current.cas)

    def is_usable(certificate: x509.Certificate) -> bool:
        it = describe(certificate)
        is_alike = it.key_fingerprint == own.key_fingerprint
        is_alike &= (it.node_ids, it.is_witness) == (own.node_ids, own.is_witness)
        is_trusted = issuer is not None and own_issuer(certificate, (issuer,)) is not None
        return is_alike and is_trusted and it.is_valid_at(now) and it.shown.began_s >= first_second

    usable = filter(is_usable, _previous(files))
    return max(usable, key=lambda each: each.not_valid_after_utc, default=None)

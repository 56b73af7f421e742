"""Creates, describes and validates the certificates of nodes and of the cluster's CA.

The module uses no files and no clock: the time is a parameter. RFC 5280 defines the fields.

A *provisional* certificate replaces an expired certificate for up to an hour, until a leader has
confirmed that its node is still a member.
"""

import re
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from hashlib import sha256

from attrs import field, frozen

from nefia.base.secret_files import clean_pem
from nefia.base.streams import PeerCertificate
from nefia.base.text import parse_node_id, printable
from nefia.tls.openssl import (
    ExtendedKeyUsageOID,
    PrivateKeyTypes,
    UnsupportedAlgorithm,
    ec,
    ed25519,
    hashes,
    serialization,
    x509,
)

DER = serialization.Encoding.DER
SUBJECT_PUBLIC_KEY_INFO = serialization.PublicFormat.SubjectPublicKeyInfo

ID_PREFIX = "nefia://"
"""A certificate names its node by a subject alternative name: this URI prefix, then the id."""
WITNESS_UNIT = "nefia witness"
"""A certificate with this organizational unit in its subject is a witness's."""
PROVISIONAL_UNIT = "nefia provisional "
"""The start of the unit that marks a provisional certificate. The rest is the lifetime, in seconds,
of the one that it stands in for."""
PROVISIONAL_LIFETIME = timedelta(hours=1)
CA_LIFETIME, NODE_LIFETIME = timedelta(days=3650), timedelta(days=365)
"""The default lifetimes."""
MAX_NAME_CHARACTERS = 64
"""The length limit of a common name (RFC 5280, ub-common-name)."""
CERTIFICATE_CLOCK_SKEW = timedelta(hours=1)
"""How early a certificate is accepted, since a node's clock may be slow.

Backdating the certificate instead would hide its creation time, which revocation uses to recognize
the certificates of a lost machine.
"""

SERVER, CLIENT, ANY = "serverAuth", "clientAuth", "anyExtendedKeyUsage"
_USAGES = {
    ExtendedKeyUsageOID.SERVER_AUTH: SERVER,
    ExtendedKeyUsageOID.CLIENT_AUTH: CLIENT,
    ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE: ANY,
}


@frozen
class KeyPair:
    """A certificate and its private key, both in PEM. `repr` omits the key."""

    certificate: bytes
    key: bytes = field(repr=False)


@frozen(kw_only=True)
class Description:
    """The fields of a certificate that nefia uses. Times are in UTC."""

    subject: str
    issuer: str
    serial: str
    not_before: datetime
    not_after: datetime
    usages: frozenset[str] | None
    """The extended key usages, by name or as dotted OIDs. None if the extension is missing."""
    node_ids: frozenset[str]
    """The node ids that the certificate names, if any."""
    hosts: tuple[str, ...] = ()
    """The DNS names, in lower case, and the IP addresses that it is for."""
    is_witness: bool
    full_lifetime: timedelta | None
    """For a provisional certificate, the lifetime that a confirmed one gets. Otherwise None."""
    may_sign: bool
    """False if a key usage extension rules out digital signatures."""
    is_ca: bool
    fingerprint: str
    """The SHA-256 of the certificate."""
    key_fingerprint: str
    """The SHA-256 of the public key (SubjectPublicKeyInfo)."""

    @property
    def is_provisional(self) -> bool:
        return self.full_lifetime is not None

    @property
    def shown(self) -> PeerCertificate:
        began_s = int(self.not_before.timestamp())
        return PeerCertificate(
            self.node_ids, self.key_fingerprint, began_s, self.is_witness, self.is_provisional
        )

    def is_valid_at(self, now: datetime) -> bool:
        return self.not_before <= now + CERTIFICATE_CLOCK_SKEW and now < self.not_after


def untrusted[T](read: Callable[[], T]) -> T:
    """Call `read` on untrusted input, and turn any exception into ValueError.

    The library's exceptions have no common base class, and one that escaped would stop the daemon.
    """
    try:
        return read()
    except Exception as error:
        raise ValueError(f"{type(error).__name__}: {printable(str(error))}") from error


def describe(certificate: x509.Certificate) -> Description:
    """Describe a certificate. A malformed one can raise any exception: see `untrusted`."""
    usages = _extension(certificate, x509.ExtendedKeyUsage)
    names = _extension(certificate, x509.SubjectAlternativeName)
    key_usage = _extension(certificate, x509.KeyUsage)
    constraints = _extension(certificate, x509.BasicConstraints)
    uris = names.get_values_for_type(x509.UniformResourceIdentifier) if names else []
    hosts = (each.value for each in names or () if isinstance(each, x509.DNSName | x509.IPAddress))
    units = certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
    marks = (re.fullmatch(PROVISIONAL_UNIT + "([0-9]{1,10})", str(unit.value)) for unit in units)
    return Description(
        subject=_shown(certificate.subject),
        issuer=_shown(certificate.issuer),
        serial=f"{certificate.serial_number:x}",
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        usages=None if usages is None else frozenset(map(_usage_name, usages)),
        node_ids=frozenset(
            printable(uri.removeprefix(ID_PREFIX)) for uri in uris if uri.startswith(ID_PREFIX)
        ),
        hosts=tuple(str(each).lower() for each in hosts),
        is_witness=any(unit.value == WITNESS_UNIT for unit in units),
        full_lifetime=next((timedelta(seconds=int(mark[1])) for mark in marks if mark), None),
        may_sign=key_usage is None or key_usage.digital_signature,
        is_ca=constraints is not None and constraints.ca,
        fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
        key_fingerprint=sha256(
            certificate.public_key().public_bytes(DER, SUBJECT_PUBLIC_KEY_INFO)
        ).hexdigest(),
    )


def _extension[E: x509.ExtensionType](certificate: x509.Certificate, kind: type[E]) -> E | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _shown(name: x509.Name) -> str:
    """Format a name as in RFC 4514. It is untrusted, and goes to terminals and logs."""
    return printable(name.rfc4514_string())


def _usage_name(usage: x509.ObjectIdentifier) -> str:
    return _USAGES.get(usage, usage.dotted_string)


def why_not_node_certificate(certificate: Description) -> str | None:
    """Return why no node can use this certificate, whoever signed it, or None if one can.

    Every node is both client and server, so it needs both usages. A missing extension does not
    count as any usage.
    """
    needed = f"a node's certificate needs {SERVER} and {CLIENT}, or {ANY}"
    if certificate.usages is None:
        return f"has no extended key usage; {needed}"
    if ANY not in certificate.usages and not certificate.usages >= {SERVER, CLIENT}:
        return f"has only the extended key usage {', '.join(sorted(certificate.usages))}; {needed}"
    if not certificate.may_sign:
        return "has a key usage without digitalSignature, so it cannot be used for TLS 1.3"
    return None


def why_not_issuer(ca: Description) -> str | None:
    """Return why this CA's extended key usage rules out every node below it, or None.

    It only explains OpenSSL's rule where there is no key for a handshake, which decides.
    """
    if ca.usages is None or ca.usages >= {SERVER, CLIENT}:
        return None
    return (
        f"may not issue certificates for both {SERVER} and {CLIENT}, since its extended key usage "
        f"is only {', '.join(sorted(ca.usages))}"
    )


def why_not_in_chain(certificate: Description, others: Iterable[Description]) -> str | None:
    """Like `why_not_node_certificate`, but also judge those of its CAs that are among `others`."""
    why_not = why_not_node_certificate(certificate)
    if why_not and certificate.is_ca:
        limit = why_not_issuer(certificate)
        return "is a CA's certificate, not a node's" + (f", and {limit}" if limit else "")
    cas = [each for each in others if each.is_ca and each != certificate]
    issuer = certificate.issuer
    while not why_not and (copies := [each for each in cas if each.subject == issuer]):
        # Of several copies of a renewed CA, one that works may be enough.
        ca = next((each for each in copies if not why_not_issuer(each)), copies[0])
        if limit := why_not_issuer(ca):
            why_not = f"depends on the CA {ca.subject}, which {limit}"
        cas = [each for each in cas if each not in copies]
        issuer = ca.issuer
    return why_not


def parse_certificates(pem: bytes) -> tuple[x509.Certificate, ...]:
    """Return the certificates in a PEM file, in order. Raises ValueError for none or a bad one."""
    return untrusted(lambda: tuple(x509.load_pem_x509_certificates(clean_pem(pem))))


def parse_private_key(pem: bytes) -> PrivateKeyTypes:
    """Return a key of any type. Raises TypeError if it has a passphrase, and else ValueError."""
    try:
        return serialization.load_pem_private_key(clean_pem(pem), password=None)
    except UnsupportedAlgorithm as error:
        raise ValueError(str(error)) from error


def ca_with_key(cas: Iterable[x509.Certificate], key: object) -> x509.Certificate | None:
    """Return the CA with this public key. If it was renewed, return the copy that ends last."""
    copies = (each for each in cas if each.public_key() == key)
    return max(copies, key=lambda each: each.not_valid_after_utc, default=None)


# Creating certificates.


def make_ca(name: str, lifetime: timedelta, now: datetime) -> KeyPair:
    """Create a self-signed CA that can sign node certificates, but no further CA."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _name(name)
    builder = (
        _builder(subject, subject, key.public_key(), now, now + lifetime)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage("key_cert_sign", "crl_sign"), critical=True)
    )
    certificate = builder.sign(key, hashes.SHA256())
    return KeyPair(certificate.public_bytes(serialization.Encoding.PEM), private_key_pem(key))


def make_node(
    ca: KeyPair, node_id: str, lifetime: timedelta, now: datetime, *, is_witness: bool = False
) -> KeyPair:
    """Create a node's key and certificate. Raises ValueError as `sign_node` does."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = sign_node(ca, node_id, key.public_key(), lifetime, now, is_witness=is_witness)
    return KeyPair(certificate, private_key_pem(key))


def sign_node(
    ca: KeyPair,
    node_id: str,
    key: ec.EllipticCurvePublicKey,
    lifetime: timedelta,
    now: datetime,
    *,
    is_witness: bool = False,
    is_provisional: bool = False,
) -> bytes:
    """Return a PEM certificate that names the node and expires no later than the CA.

    A provisional one lasts an hour, and only records `lifetime`. Raises ValueError if `ca` is not a
    CA, if its key matches none of its certificates, or if it has expired.
    """
    parse_node_id(node_id)
    cas = parse_certificates(ca.certificate)
    signing_key = private_key(ca.key)
    signer = ca_with_key(cas, signing_key.public_key()) or cas[0]
    if not describe(signer).is_ca:
        raise ValueError("the certificate is not a CA certificate (its CA flag is not set)")
    if signer.public_key() != signing_key.public_key():
        raise ValueError("the key does not match the CA certificate")
    if now >= signer.not_valid_after_utc:
        raise ValueError(f"the CA has expired ({signer.not_valid_after_utc:%Y-%m-%d %H:%M} UTC)")
    units = [WITNESS_UNIT] if is_witness else []
    if is_provisional:
        units.append(f"{PROVISIONAL_UNIT}{lifetime.total_seconds():.0f}")
        lifetime = min(lifetime, PROVISIONAL_LIFETIME)
    end = min(now + lifetime, signer.not_valid_after_utc)
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(ID_PREFIX + node_id)])
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key())
    builder = (
        _builder(_name(node_id, *units), signer.subject, key, now, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage("digital_signature"), critical=True)
        .add_extension(x509.ExtendedKeyUsage([o for o, n in _USAGES.items() if n != ANY]), False)
        .add_extension(names, critical=False)
        .add_extension(issuer_key, critical=False)
    )
    signed = builder.sign(signing_key, hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM)


def private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Load an unencrypted elliptic-curve key from PEM. Raises ValueError."""
    try:
        key = parse_private_key(pem)
    except TypeError as error:
        raise ValueError(
            "the key is protected by a passphrase; remove it with `openssl pkey`"
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("the key is not an elliptic-curve key, as `nefia cert ca` creates")
    return key


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    now: datetime,
    end: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _name(common_name: str, *units: str) -> x509.Name:
    parts = [x509.NameAttribute(x509.NameOID.ORGANIZATIONAL_UNIT_NAME, unit) for unit in units]
    return x509.Name([*parts, x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])


_KEY_USAGES = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)


def _key_usage(*usages: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{usage: usage in usages for usage in _KEY_USAGES})


def private_key_pem(key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey) -> bytes:
    """Return the key in PEM, without a passphrase, since a daemon cannot prompt for one."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )

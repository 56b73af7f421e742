"""Certificate chains with valid dates, and varied purposes, keys and signatures."""

from datetime import UTC, datetime, timedelta
from functools import cache, partial
from pathlib import Path
from random import Random

from attrs import evolve, frozen
from cryptography.hazmat.primitives.asymmetric import ed448, padding

from nefia.tls.certificates import ID_PREFIX, KeyPair, _key_usage, private_key_pem
from nefia.tls.keystore import TlsFiles
from nefia.tls.openssl import ec, ed25519, hashes, rsa, serialization, x509
from nefia.tls.own_ca import pem_of
from tests.tls.certificates import USAGES, write

SERVER, CLIENT, ANY = "serverAuth", "clientAuth", "anyExtendedKeyUsage"
KEYS = {
    "P-256": partial(ec.generate_private_key, ec.SECP256R1()),
    "P-192": partial(ec.generate_private_key, ec.SECP192R1()),
    "P-224": partial(ec.generate_private_key, ec.SECP224R1()),
    "P-384": partial(ec.generate_private_key, ec.SECP384R1()),
    "P-521": partial(ec.generate_private_key, ec.SECP521R1()),
    "secp256k1": partial(ec.generate_private_key, ec.SECP256K1()),
    "brainpool": partial(ec.generate_private_key, ec.BrainpoolP256R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
    "RSA-1024": partial(rsa.generate_private_key, 65537, 1024),
    "RSA-2048": partial(rsa.generate_private_key, 65537, 2048),
}
EXTENSIONS = {
    "unknown": x509.UnrecognizedExtension(x509.ObjectIdentifier("1.3.6.1.4.1.32473.1"), b"\x05\0"),
    "names": x509.NameConstraints([x509.UniformResourceIdentifier(".example.org")], None),
}
SHA256_WITH_RSA = bytes.fromhex("06092a864886f70d01010b")
SHA1_WITH_RSA = bytes.fromhex("06092a864886f70d010105")


@frozen(kw_only=True)
class Shape:
    """One certificate. `signature` is how its issuer signs it, where the issuer's key allows."""

    key: str = "P-256"
    signature: str = "SHA256"
    usages: tuple[str, ...] | None = None
    key_usage: tuple[str, ...] | None = ("key_cert_sign",)
    is_ca: bool = True
    path_length: int | None = None
    critical: str = ""
    days: tuple[int, int] = (-1, 1000)


CA = Shape()
NODE = Shape(usages=(SERVER, CLIENT), key_usage=("digital_signature",), is_ca=False, days=(-1, 90))


@frozen(kw_only=True)
class Chain:
    root: Shape = CA
    intermediate: Shape | None = None
    node: Shape = NODE

    def write(self, directory: Path, node_id: str) -> TlsFiles:
        root = issue(self.root, "root")
        issuer = issue(self.intermediate, "intermediate", root) if self.intermediate else root
        own = issue(self.node, node_id, issuer)
        presented = own.pem + (issuer.pem if self.intermediate else b"")
        return write(directory, KeyPair(presented, private_key_pem(own.key)), ca=root.pem)


VARIATIONS = {
    "key": [*KEYS],
    "signature": ["SHA1", "SHA224", "SHA384", "SHA512", "PSS", "forged"],
    "usages": [None, (SERVER,), (CLIENT,), (SERVER, CLIENT), (ANY,), (ANY, SERVER)],
    "key_usage": [None, ("digital_signature",), ("key_agreement",), ("key_cert_sign",)],
    "is_ca": [True, False],
    "path_length": [0, 1],
    "critical": [*EXTENSIONS],
}


def generated(seed: int) -> Chain:
    """Return a chain that differs from the usual one in up to three ways."""
    random = Random(seed)
    shapes = {"root": CA, "node": NODE}
    if random.random() < 0.5:
        shapes["intermediate"] = CA
    if random.random() < 0.3:  # Only RSA has all kinds of signature.
        shapes = {place: evolve(shape, key="RSA-2048") for place, shape in shapes.items()}
    for _ in range(random.randint(1, 3)):
        place = random.choice([*shapes])
        field = random.choice(["key", "signature", "usages", *VARIATIONS])
        shapes[place] = evolve(shapes[place], **{field: random.choice(VARIATIONS[field])})
    return Chain(**shapes)


@frozen
class Issued:
    certificate: x509.Certificate
    key: object

    @property
    def pem(self) -> bytes:
        return pem_of(self.certificate)


@cache
def _key(kind: str, name: str):
    return KEYS[kind]()


def issue(shape: Shape, name: str, issuer: Issued | None = None) -> Issued:
    """Return a certificate. The same name gets the same key, as in the renewal of a CA."""
    key = _key(shape.key, name)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    today = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    constraints = x509.BasicConstraints(shape.is_ca, shape.path_length if shape.is_ca else None)
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(ID_PREFIX + name)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(today + timedelta(days=shape.days[0]))
        .not_valid_after(today + timedelta(days=shape.days[1]))
        .add_extension(constraints, critical=True)
        .add_extension(names, critical=False)
    )
    if shape.key_usage is not None:
        builder = builder.add_extension(_key_usage(*shape.key_usage), critical=True)
    if shape.usages is not None:
        usages = [x509.ObjectIdentifier(USAGES[usage]) for usage in shape.usages]
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    if shape.critical:
        builder = builder.add_extension(EXTENSIONS[shape.critical], critical=True)
    return Issued(_signed(builder, issuer.key if issuer else key, shape.signature), key)


def _signed(builder: x509.CertificateBuilder, key, how: str) -> x509.Certificate:
    is_rsa = isinstance(key, rsa.RSAPrivateKey)
    if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey):
        signed = builder.sign(key, None)
    elif how == "PSS" and is_rsa:
        pss = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.DIGEST_LENGTH)
        signed = builder.sign(key, hashes.SHA256(), rsa_padding=pss)
    elif how in ("SHA224", "SHA384", "SHA512"):
        signed = builder.sign(key, getattr(hashes, how)())
    else:
        signed = builder.sign(key, hashes.SHA256())
    der = signed.public_bytes(serialization.Encoding.DER)
    if how == "forged":
        der = der[:-2] + bytes([der[-2] ^ 1]) + der[-1:]
    elif how == "SHA1" and is_rsa:  # The library no longer signs certificates with it.
        content = signed.tbs_certificate_bytes.replace(SHA256_WITH_RSA, SHA1_WITH_RSA)
        signature = key.sign(content, padding.PKCS1v15(), hashes.SHA1())
        der = der.replace(SHA256_WITH_RSA, SHA1_WITH_RSA).replace(signed.signature, signature)
    return x509.load_der_x509_certificate(der)

"""The only module that imports `cryptography` and pyOpenSSL. It configures OpenSSL first.

OpenSSL reads its configuration once, when `cryptography` is first imported, and pyOpenSSL offers no
other way to turn off session tickets. tests/test_layers.py forbids these imports elsewhere.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CONFIGURATION = Path(__file__).with_name("openssl.cnf")
_VARIABLE = "OPENSSL_CONF"


@contextmanager
def _configured() -> Iterator[None]:
    """Set the variable during the import only, so that child processes do not inherit it."""
    before = os.environ.get(_VARIABLE)
    os.environ[_VARIABLE] = str(CONFIGURATION)
    try:
        yield
    finally:
        del os.environ[_VARIABLE]
        if before is not None:
            os.environ[_VARIABLE] = before


with _configured():
    from cryptography import x509
    from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa, x25519
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV, ChaCha20Poly1305
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF
    from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
    from cryptography.x509.oid import ExtendedKeyUsageOID
    from OpenSSL import SSL, crypto

__all__ = [
    "AESSIV",
    "HKDF",
    "SSL",
    "ChaCha20Poly1305",
    "ExtendedKeyUsageOID",
    "InvalidTag",
    "PrivateKeyTypes",
    "Scrypt",
    "UnsupportedAlgorithm",
    "crypto",
    "ec",
    "ed25519",
    "hashes",
    "rsa",
    "serialization",
    "x509",
    "x25519",
]

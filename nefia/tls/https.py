"""How every client of HTTPS and secure WebSockets verifies its server."""

from __future__ import annotations

import ssl

from nefia.tls.keystore import pem_in_memory


def client_context(ca: str | bytes | None) -> ssl.SSLContext:
    """Trust only the CA certificates in this PEM, or for None the system's. Raises OSError."""
    if ca is None:
        context = ssl.create_default_context()
    else:
        with pem_in_memory(ca.encode() if isinstance(ca, str) else ca) as path:
            context = ssl.create_default_context(cafile=path)
    accept_private_cas(context)
    return context


def accept_private_cas(context: ssl.SSLContext) -> None:
    """Verify a chain as curl does, whichever version of Python runs."""
    # Python 3.13 has turned both flags on. With them set here, every version accepts a CA that
    # lacks a key usage or a key identifier, as many private ones do, and an intermediate CA alone.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN

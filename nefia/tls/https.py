"""How every client of HTTPS and secure WebSockets verifies its server."""

import os
import ssl

from nefia.tls.keystore import pem_in_memory

_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine and Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora and RHEL
    "/etc/ssl/ca-bundle.pem",  # SUSE
)
CA_DIRECTORY = "/etc/ssl/certs"


def machine_bundle() -> str | None:
    """Return the file of the CAs that curl trusts on this machine, besides `CA_DIRECTORY`.

    Python's own default will not do: conda's Python has a list of its own, without a company's CA.
    None leaves the choice to OpenSSL, whose variables the operator may have set.
    """
    if "SSL_CERT_FILE" in os.environ or "SSL_CERT_DIR" in os.environ:
        return None
    return next(filter(os.path.isfile, _BUNDLES), None)


def client_context(ca: str | bytes | None) -> ssl.SSLContext:
    """Trust only the CA certificates in this PEM, or for None the machine's. Raises OSError."""
    if ca is not None:
        with pem_in_memory(ca.encode() if isinstance(ca, str) else ca) as path:
            context = ssl.create_default_context(cafile=path)
    elif bundle := machine_bundle():
        context = ssl.create_default_context(cafile=bundle, capath=CA_DIRECTORY)
    else:
        context = ssl.create_default_context()
    accept_private_cas(context)
    return context


def accept_private_cas(context: ssl.SSLContext) -> None:
    """Verify a chain as curl does."""
    # This accepts a CA that lacks a key usage or a key identifier, as many private ones do, and an
    # intermediate CA alone.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN

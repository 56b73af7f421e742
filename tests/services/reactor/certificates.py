"""Certificates for a Reactor. Beacons verify the name or address that they connect to."""

import ssl
from pathlib import Path

from nefia.tls.keystore import TlsFiles
from tests.tls.certificates import Recipe, bake, write


class ReactorFiles(TlsFiles):
    @property
    def context(self) -> ssl.SSLContext:
        """The TLS context for a beacon."""
        return ssl.create_default_context(cafile=self.ca)


def certified(directory: Path, address: str = "127.0.0.1", *, strict: bool = True) -> ReactorFiles:
    files = write(
        directory, bake(Recipe(ids=(), addresses=(address,), names_signer=strict), address)
    )
    return ReactorFiles(files.cert, files.key, files.ca)

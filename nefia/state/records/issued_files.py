"""Records with which settings a device's WireGuard file was made.

nefia cannot change a file that is on somebody's phone. If the routes or the DNS servers change
later, this record tells which devices have an outdated file.
"""

from typing import Annotated

from nefia.state.levels import Since
from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.tunnels.validation import check_client, check_public_key
from nefia.state.validation import between, not_empty, printable

MAX_CHECKSUMS_BYTES = 64


class IssuedFile(TunnelRecord, frozen=True):
    """One peer's file."""

    stored = Stored(
        "issued_file", type_byte=60, level=5, key=("service", "public_key"), restore=Restore.KEEP
    )

    service: str
    public_key: str
    checksums: bytes
    """A checksum of each setting in the file (`hub.peers.issued_files`)."""
    origin: Annotated[str, Since(6)] = ""
    """The member on which the peer's key was added, or "" if that is unknown."""
    name_servers: Annotated[tuple[str, ...] | None, Since(8)] = None
    """The addresses in the file's `DNS` line. None if the record predates feature level 8."""

    def check(self) -> None:
        printable("origin", self.origin)
        not_empty("service", self.service)
        check_public_key(self.public_key)
        check_client((), self.name_servers or (), None, None)
        between("checksums", len(self.checksums), 0, MAX_CHECKSUMS_BYTES)

"""Reloads a running daemon's certificates when their files change, and warns before they expire.

Invalid files change nothing: the old certificates and connections stay in use, and the log and the
status report the problem. After a valid change, the connections are replaced one at a time, and
only where the peer accepts the new one, so that the leader keeps its lease.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress

import structlog
import trio

from nefia.api.remarks import daemon as remarks
from nefia.api.remarks.remark import StatusWarning
from nefia.base.errors import NefiaError, TLSFailed
from nefia.base.streams import Network
from nefia.base.text import format_second
from nefia.net.acceptor import plaintext
from nefia.net.handshake import ClusterClaim, tls_required
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.tls.credentials import load_credentials
from nefia.tls.invitation import is_vouched
from nefia.tls.keystore import TlsFiles
from nefia.tls.network import TlsNetwork, TlsSetup, prepare

POLL_SECONDS = 2.0
"""How often the files are checked. A change must be stable for one interval, because the three
files are not replaced at the same instant."""
REMINDER_SECONDS = 24 * 3600.0
"""How often the log repeats the expiry warning."""

_log = structlog.get_logger("nefia.certificates")


def _load(files: TlsFiles, node_id: str) -> TlsSetup:
    return prepare(load_credentials(files, node_id))


_Stamp = tuple[tuple[int, ...] | None, ...]


def _stamp(files: TlsFiles) -> _Stamp:
    """Return a value that changes whenever one of the files does. Symlinks are followed."""

    def of(path: os.PathLike[str]) -> tuple[int, ...] | None:
        try:
            found = os.stat(path)
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns, found.st_ctime_ns, found.st_size

    return of(files.cert), of(files.key), of(files.ca)


class CredentialsReloader:
    """Owns the `network` that a node uses, and keeps its credentials current."""

    def __init__(
        self,
        outside: Surroundings,
        files: TlsFiles,
        node_id: str,
        inner: Network,
        node: Callable[[], Node],
    ) -> None:
        """Load the credentials. Raises TLSFailed. `node` raises NefiaError while none runs."""
        self.files = files
        self.node_id = node_id
        self._outside = outside
        self._node = node
        self._stamp = _stamp(files)
        loaded = _load(files, node_id)
        self.credentials = loaded.credentials
        """The credentials of new connections."""
        self.in_use = loaded.credentials
        """The same, but only once the existing connections have been replaced too."""
        self.now = outside.utc
        """Reads the date for the warnings. `certificates` replaces it with `WallClock.now`."""
        self._refused = ""
        self._reloading = trio.Lock()
        self.network = TlsNetwork(inner, loaded, self._plaintext_refusal)

    def _plaintext_refusal(self) -> bytes:
        """Return the refusal for a peer without TLS: the reason, and this cluster's claim."""
        claim = ClusterClaim()
        with suppress(NefiaError):
            claim = ClusterClaim.of(self._node().cluster_id, self._node().view())
        return plaintext(tls_required(claim))

    async def run(self) -> None:
        """Watch the files and the expiry date until cancelled."""
        changed: _Stamp | None = None
        reminded = -REMINDER_SECONDS
        while True:
            stamp = await self._outside.in_thread(_stamp, self.files)
            if stamp == self._stamp:
                changed = None
            elif stamp == changed:
                await self.reload("the files have changed")
            else:
                changed = stamp
            if self._outside.clock.now() - reminded >= REMINDER_SECONDS and (due := self.due()):
                reminded = self._outside.clock.now()
                _log.warning("certificate_due", reason=str(due))
            await self._outside.sleep(POLL_SECONDS)

    async def reload(self, reason: str) -> None:
        """Load the files and replace the connections, unless the files are unchanged."""
        if self._reloading.statistics().tasks_waiting:
            return  # The task that is already waiting will read the same files.
        async with self._reloading:
            # A thread reads the files, so that a hung file system cannot cost the lease.
            stamp = await self._outside.in_thread(_stamp, self.files)
            if stamp == self._stamp and not self._refused:
                return
            try:
                loaded = await self._outside.in_thread(_load, self.files, self.node_id)
            except TLSFailed as error:
                self._stamp = stamp
                self._refused = error.message
                _log.warning(
                    "certificates_refused",
                    reason=error.message,
                    meaning="the previous certificates are still in use",
                )
                return
            self._stamp = stamp
            self._refused = ""
            self.credentials = loaded.credentials
            cut = await self.network.replace(loaded)
            _log.info(
                "certificates_loaded",
                reason=reason,
                subject=loaded.credentials.path[0].subject,
                expires_at=self.expires_at,
                no_longer_trusted=cut,
            )
            with suppress(NefiaError):
                await self._node().renew_connections()
            self.in_use = loaded.credentials

    def vouches(
        self,
        invitation: str,
        *,
        cluster_id: str,
        node_id: str,
        address: str,
        first_second: int,
    ) -> bool:
        """Return whether one of this node's CAs signed the voucher `invitation`."""
        return is_vouched(
            invitation,
            self.credentials.cas,
            cluster_id=cluster_id,
            node_id=node_id,
            address=address,
            first_second=first_second,
            now=self._outside.utc().timestamp(),
        )

    def warnings(self) -> Iterator[StatusWarning]:
        if due := self.due():
            yield due
        if self._refused:
            yield remarks.CertificatesRefused(self._refused)

    def due(self) -> StatusWarning | None:
        """Return a warning if a certificate in use is not valid now or expires soon."""
        return self.credentials.warning(self.now())

    @property
    def expires_at(self) -> str:
        return format_second(self.credentials.expires_at.timestamp())

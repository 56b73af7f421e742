"""Reloads a running daemon's certificates when their files change, and warns before they expire.

Invalid files change nothing: the old certificates and connections stay in use, and the log and the
status report the problem. After a valid change, the connections are replaced one at a time, and
only where the peer accepts the new one, so that the leader keeps its lease.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

import structlog
import trio

from nefia.api.status import Status
from nefia.base.errors import TLSFailed
from nefia.base.streams import Network
from nefia.base.text import format_second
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
        files: TlsFiles,
        node_id: str,
        inner: Network,
        renew: Callable[[], Awaitable[None]],
        to_plaintext: Callable[[], bytes] = bytes,
    ) -> None:
        """Load the credentials. Raises TLSFailed.

        `renew` makes the node replace its connections. `TlsNetwork` explains `to_plaintext`.
        """
        self.files = files
        self.node_id = node_id
        self._renew = renew
        self._stamp = _stamp(files)
        loaded = _load(files, node_id)
        self.credentials = loaded.credentials
        """The credentials of new connections."""
        self.in_use = loaded.credentials
        """The same, but only once the existing connections have been replaced too."""
        self._refused = ""
        self._reloading = trio.Lock()
        self.network = TlsNetwork(inner, loaded, to_plaintext)

    async def run(self) -> None:
        """Watch the files and the expiry date until cancelled."""
        changed: _Stamp | None = None
        reminded = -REMINDER_SECONDS
        while True:
            stamp = await trio.to_thread.run_sync(_stamp, self.files, abandon_on_cancel=True)
            if stamp == self._stamp:
                changed = None
            elif stamp == changed:
                await self.reload("the files have changed")
            else:
                changed = stamp
            if trio.current_time() - reminded >= REMINDER_SECONDS and (due := self.due()):
                reminded = trio.current_time()
                _log.warning("certificate_due", reason=due)
            await trio.sleep(POLL_SECONDS)

    async def reload(self, reason: str) -> None:
        """Load the files and replace the connections, unless the files are unchanged."""
        if self._reloading.statistics().tasks_waiting:
            return  # The task that is already waiting will read the same files.
        async with self._reloading:
            # A thread reads the files, so that a hung file system cannot cost the lease.
            stamp = await trio.to_thread.run_sync(_stamp, self.files, abandon_on_cancel=True)
            if stamp == self._stamp and not self._refused:
                return
            try:
                loaded = await trio.to_thread.run_sync(
                    _load, self.files, self.node_id, abandon_on_cancel=True
                )
            except TLSFailed as error:
                self._stamp, self._refused = stamp, error.message
                _log.warning(
                    "certificates_refused",
                    reason=error.message,
                    meaning="the previous certificates are still in use",
                )
                return
            self._stamp, self._refused = stamp, ""
            self.credentials = loaded.credentials
            cut = await self.network.replace(loaded)
            _log.info(
                "certificates_loaded",
                reason=reason,
                subject=loaded.credentials.path[0].subject,
                expires_at=self._expires_at(),
                no_longer_trusted=cut,
            )
            await self._renew()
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
            now=datetime.now(UTC).timestamp(),
        )

    def annotate(self, status: Status) -> None:
        """Add the certificate's expiry time and any warnings to the `status` response."""
        status.certificate_expires_at = self._expires_at()
        status.add(self.due())
        if self._refused:
            status.add(f"{self._refused}; the previous certificates are still in use")

    def due(self) -> str | None:
        """Return a warning if a certificate in use is not valid now or expires soon."""
        return self.credentials.warning(datetime.now(UTC))

    def _expires_at(self) -> str:
        return format_second(self.credentials.expires_at.timestamp())

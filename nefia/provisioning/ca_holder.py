"""Looks for the *holder*, which is the member that has the key of this node's CA."""

import math

from nefia.api.certificates import Report
from nefia.api.remarks.daemon import CaKeyMissing
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.provisioning.certificate_reports import Reports
from nefia.tls import own_ca
from nefia.tls.certificates import Description
from nefia.tls.key_holders import KeyHolders
from nefia.tls.keystore import CA_KEY
from nefia.tls.openssl import x509

RECHECK_SECONDS = 30.0
"""How often the CA key is looked for, and a failed renewal is retried."""
UNANSWERED_SECONDS = 2.0
"""How soon a connected member that has not answered is asked again. It may be starting."""
RETRIES_PER_LIFETIME = 40
"""A short-lived certificate is retried sooner, this many times in its life."""
PATIENCE_SECONDS = 10.0
"""How long the CA key may be out of reach without a warning, as while its member restarts."""


class HolderSearch:
    """Searches at intervals, which are also those at which a renewal is tried."""

    def __init__(self, clock: NodeClock, reports: Reports) -> None:
        self.holder = ""
        """The member that had the key at the last search."""
        self._clock = clock
        self._reports = reports
        self._last_holder = ""
        """Empty until a holder has been found. A key that was always offline needs no warning."""
        self._missed_since = math.inf
        """Since when no member has been found with the key."""
        self._next_search = -math.inf
        self._searched: tuple[list[str], bool] | None = None
        """The connected members at the last search, and whether a renewal was due. If either
        changes, the next search starts at once."""

    def search_soon(self) -> None:
        self._searched = None

    def stop(self) -> None:
        """Note that the node needs no holder now, so that a missing key is no problem."""
        self._missed_since = math.inf
        self._searched = None

    async def search_if_time(self, own: Description, ca: x509.Certificate, *, is_due: bool) -> bool:
        """Search unless the last search is recent. Return whether a new one has found a holder."""
        connected = self._connected()
        if (connected, is_due) == self._searched and self._clock.now() < self._next_search:
            return False
        lifetime_seconds = own_ca.lifetime_of(own).total_seconds()
        pause = min(RECHECK_SECONDS, lifetime_seconds / RETRIES_PER_LIFETIME)
        self._searched = (connected, is_due)
        self._next_search = self._clock.now() + pause
        await self.search(connected, ca)
        return bool(self.holder)

    async def search(self, connected: list[str], ca: x509.Certificate) -> None:
        """Set `holder`. The previous holder is asked first."""
        previous = self.holder
        is_certain = True
        for node_id in sorted(connected, key=lambda each: each != previous):
            try:
                report = await self._reports.of(node_id)
            except NefiaError:
                self._next_search = min(self._next_search, self._clock.now() + UNANSWERED_SECONDS)
                is_certain = False
                continue
            if report.signs_for == own_ca.key_of(ca):
                self.holder = node_id
                self._last_holder = node_id
                self._missed_since = math.inf
                return
        self.holder = ""
        if is_certain and (self._last_holder or own_ca.belongs_on_member(ca)):
            self._missed_since = min(self._missed_since, self._clock.now())

    async def ask_all(self) -> KeyHolders:
        """Ask all members now, since `holder` is only one of those that have the key."""
        ids = self._reports.node().configuration.ids
        answers = await self._reports.of_all(self._connected())
        reports = {name: it for name, it in answers.items() if isinstance(it, Report)}
        return KeyHolders(
            members=frozenset(name for name, report in reports.items() if report.signs_for),
            silent=frozenset(ids).difference(reports),
            is_key_expected=bool(self._last_holder) or self._missed_since < math.inf,
        )

    def _connected(self) -> list[str]:
        node = self._reports.node()
        return sorted(each for each in node.configuration.ids if node.certificate_of(each))

    def warning(self) -> CaKeyMissing | None:
        is_missed = self._clock.now() >= self._missed_since + PATIENCE_SECONDS
        return CaKeyMissing(CA_KEY, self._last_holder) if is_missed else None

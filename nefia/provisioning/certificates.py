"""Keeps a daemon's certificate valid, and renews those of the other members.

Every second, `certificate_needs` says what this node's certificate needs, and one task does that:
an ordinary renewal by the member that `ca_holder` has found, a `late_renewal`, or a step of a
`rotation`. All three only write the node's files, which `reloader` then loads as if an operator had
written them. Since there is one task, they never write at once.

Members ask one another through the admin actions in `api.certificates`.
"""

import math
import os
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial

import structlog

from nefia.admin.actions.action import performs
from nefia.api.certificates import (
    CertificateReport,
    CertificateSurvey,
    RenewCertificate,
    Renewed,
    Report,
    Reported,
    Survey,
    SurveyedMember,
)
from nefia.api.remarks import daemon as remarks
from nefia.api.remarks.remark import Remark, StatusWarning
from nefia.base.clock import tick
from nefia.base.errors import NefiaError, NoLeader, NotMember, TLSFailed
from nefia.base.text import format_second, printable
from nefia.net.trust import Trust
from nefia.node.node import Node
from nefia.provisioning.ca_holder import HolderSearch
from nefia.provisioning.certificate_needs import Need, Situation, need_of, warning_of
from nefia.provisioning.certificate_reports import Reports
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.late_renewal import LateRenewal
from nefia.provisioning.reloader import CredentialsReloader
from nefia.provisioning.rotation import Rotation
from nefia.provisioning.statements import Statements
from nefia.raft.configuration import Configuration
from nefia.tls import ca_rotation, own_ca
from nefia.tls.ca_rotation import Step, progress_of
from nefia.tls.certificates import CERTIFICATE_CLOCK_SKEW, Description, describe
from nefia.tls.key_holders import KeyHolders
from nefia.tls.openssl import x509
from nefia.tls.operator_key import format_public_key, require_pin

TICK_SECONDS = 1.0
"""How often the task checks, without any I/O, whether it has work."""
STEADY_TICKS = 10
"""No certificate is replaced until the date has run evenly for this many ticks."""
LATE_TICKS = 2
"""The pause between two attempts to replace a certificate that is not valid now."""
MAX_REASON_CHARACTERS = 500


_log = structlog.get_logger("nefia.certificates")


class CertificateManager:
    """The certificates of a daemon with TLS. `node` raises NefiaError while none runs."""

    def __init__(
        self,
        outside: Surroundings,
        reloader: CredentialsReloader,
        statements: Statements,
        node: Callable[[], Node],
        invited: Callable[[], list[str]],
        *,
        renews: bool,
    ) -> None:
        self._outside = outside
        self._reloader = reloader
        self._statements = statements
        self._node = node
        self._invited = invited
        self._renews = renews
        self._files = reloader.files
        self._node_id = reloader.node_id
        self._loaded = reloader.credentials
        self._own = progress_of(self._loaded)
        self._issuer = own_ca.own_issuer(self._loaded.certificate, self._loaded.cas)
        self._failure: StatusWarning | None = None
        """Why the latest renewal or step has failed."""
        self._reports = Reports(self._node_id, node, self._own_report)
        self._search = HolderSearch(outside.clock, self._reports)
        self._rotation = Rotation(outside, reloader, statements, self._reports)
        self._late = LateRenewal(outside, reloader, node, lambda: self.holder, self._signing_time)
        self._clock = self._late.clock
        reloader.now = self._clock.now  # Its warnings use the date that the voters agree on.
        self._started_at = math.inf
        self._next_late = -math.inf

    async def run(self) -> None:
        """Work until cancelled. No fault of a peer or a file ends it."""
        self._started_at = self._outside.clock.now()
        while True:
            try:
                self._node().replica.require_member()
            except NefiaError:
                pass
            else:
                await self._tick()
            await tick(self._outside.clock, TICK_SECONDS)

    async def _tick(self) -> None:
        try:
            await self._late.compare_clocks()
            situation = self._situation()
            await self._rotate(situation.step)
        except NefiaError as error:
            self._note_failure(remarks.RotationFailed, error)
            return
        try:
            await self._meet(need_of(situation))
        except NefiaError as error:
            self._note_failure(remarks.RenewalFailed, error)

    async def _rotate(self, step: Step | None) -> None:
        plan = self._rotation.plan()
        if plan and step:
            await self._rotation.take(plan, step)
        elif plan:
            await self._rotation.follow_others(plan)

    async def _meet(self, need: Need) -> None:
        """Do what the certificate needs, besides a rotation. Raises NefiaError."""
        match need:
            case Need.ROTATION | Need.OPERATOR:
                self._failure = None
                self._search.stop()
            case Need.NOTHING:
                self._failure = None  # It was about a date that has turned out wrong.
                await self._find_holder(is_due=False)
            case Need.PATIENCE:
                await self._find_holder(is_due=False)
            case Need.RENEWAL:
                await self._renew_ordinarily()
            case Need.LATE_RENEWAL:
                await self._find_holder(is_due=False)
                await self._renew_late()

    def _situation(self) -> Situation:
        """Raises NefiaError."""
        self._refresh()
        plan = self._rotation.plan()
        return Situation(
            credentials=self._loaded,
            now=self._clock.now(),
            is_date_steady=self._is_steady(),
            is_in_use=self._loaded is self._reloader.in_use,
            is_from_own_ca=self._issuer is not None,
            may_renew=self._renews,
            step=plan.next_step(self._node_id, self._own) if plan else None,
        )

    def _note_failure(self, kind: Callable[[str], StatusWarning], error: NefiaError) -> None:
        failure = kind(printable(error.message, MAX_REASON_CHARACTERS))
        if failure != self._failure:
            _log.warning("certificate_not_replaced", reason=str(failure))
        self._failure = failure

    def _refresh(self) -> None:
        """Adopt the credentials that the reloader has loaded since the last call."""
        if (loaded := self._reloader.credentials) is not self._loaded:
            self._loaded = loaded
            self._own = progress_of(loaded)
            self._issuer = own_ca.own_issuer(loaded.certificate, loaded.cas)
            self._failure = None
            self._search.search_soon()

    @property
    def holder(self) -> str:
        """The member that last had the key of this node's CA."""
        return self._search.holder

    async def key_holders(self) -> KeyHolders:
        return await self._search.ask_all()

    def replaced_cas(self) -> list[str]:
        return self._rotation.replaced_cas()

    @property
    def _configuration(self) -> Configuration:
        return self._node().configuration

    def warnings(self) -> list[Remark]:
        found: list[Remark | None] = []
        self._refresh()
        own = self._failure
        with suppress(NefiaError):
            found += [self._rotation.warning(self._own), self._rotation.left_out_warning()]
            member = self._configuration.get(self._node_id)
            own = warning_of(self._situation(), self._failure, member, self._files)
            if expired := self._late.expired_members():
                found.append(remarks.MembersExpired(tuple(expired)))
        found.append(own)
        found.append(self._reloader.credentials.notice(self._clock.now()))
        if error := self._clock.error():
            found.append(remarks.ClockOverruled(round(error.total_seconds() / 3600)))
        found.append(self._search.warning())
        return [*filter(None, found)]

    # The date.

    def _is_steady(self) -> bool:
        """Return whether the date has run without a jump for long enough.

        The daemon's start counts as a jump, because a machine may boot with a wrong clock.
        """
        seconds = min(self._clock.steady_seconds(), self._outside.clock.now() - self._started_at)
        return seconds >= STEADY_TICKS * TICK_SECONDS

    def _signing_time(self) -> datetime:
        """Return the start of a new certificate. Raises TLSFailed."""
        if self._clock.steady_seconds() < STEADY_TICKS * TICK_SECONDS:
            raise TLSFailed(
                f"the clock of {self._node_id} has just jumped, so it signs no certificate yet"
            )
        return self._clock.now()

    # Replacing this node's certificate. Each method raises NefiaError.

    async def _find_holder(self, *, is_due: bool) -> bool:
        """Return whether a new search has found the holder. Status shows it, due or not."""
        self._refresh()
        if self._issuer is None:  # The operator has just installed another CA's certificate.
            return False
        return await self._search.search_if_time(self._loaded.path[0], self._issuer, is_due=is_due)

    async def _renew_ordinarily(self) -> None:
        """Ask the holder for a successor, once after each search."""
        if not await self._find_holder(is_due=True):
            return
        await self._late.poll()
        situation = self._situation()
        if need_of(situation) is not Need.RENEWAL:  # The other voters' clocks say otherwise.
            return
        old = situation.credentials.certificate
        request = RenewCertificate(own_ca.pem_of(old).decode())
        if self.holder == self._node_id:
            renewed = await self.renew(request)
        else:
            renewed = await self._reports.ask(self.holder, request)
        new = own_ca.parse_certificate(renewed.certificate.encode())
        if describe(new).not_after <= situation.own.not_after:
            raise TLSFailed(
                f"the certificate from {self.holder} expires no later than the present one"
            )
        await self._install(old, new, "the certificate was renewed")

    async def _renew_late(self) -> None:
        """Fall back on an earlier certificate, or get a new one through `late_renewal`."""
        if self._outside.clock.now() < self._next_late:
            return
        found = await self._late.poll()
        self._next_late = self._outside.clock.now() + LATE_TICKS * TICK_SECONDS
        situation = self._situation()
        if need_of(situation) is not Need.LATE_RENEWAL:  # The voters' clocks say otherwise.
            return
        loaded = situation.credentials
        now = self._clock.now()
        first_second = self._configuration.not_before(self._node_id)
        find = partial(own_ca.fallback, self._files, loaded, now, first_second)
        if earlier := await self._outside.in_thread(find):
            await self._install(loaded.certificate, earlier, "the previous certificate is valid")
            return
        is_early = (now + CERTIFICATE_CLOCK_SKEW).timestamp() < first_second
        if is_early or not loaded.path[-1].is_valid_at(now):
            return  # No certificate could be valid at this date, and a warning names the cause.
        try:
            new = own_ca.parse_certificate(await self._late.obtain(loaded.certificate, found))
        except NoLeader:
            self._failure = None  # The provisional certificate serves until there is one.
        except NotMember as error:
            self._note_failure(remarks.RenewalRefused, error)
        else:
            await self._install(loaded.certificate, new, "the certificate was renewed")

    async def _install(self, old: x509.Certificate, new: x509.Certificate, reason: str) -> None:
        install = partial(own_ca.install, self._files, self._node_id)
        await self._outside.in_thread(install, old, new, self._signing_time())
        await self._reloader.reload(reason)

    # What the members ask.

    @performs(CertificateReport)
    async def report(self, request: CertificateReport) -> Reported:
        return Reported(await self._own_report())

    async def _own_report(self) -> Report:
        return await self._outside.in_thread(self._read_report, self._invited())

    def _read_report(self, invited: list[str]) -> Report:
        credentials = self._reloader.in_use
        signs_for = ""
        pin = ""
        with suppress(TLSFailed):
            ca = own_ca.parse_certificate(own_ca.load_ca(self._files).certificate)
            signs_for = own_ca.key_of(ca)
        directories = {
            os.path.dirname(os.path.realpath(p)) for p in (self._files.cert, self._files.ca)
        }
        directories.add(str(self._statements.directory))
        obstacles = [
            f"its daemon may not write to {each}"
            for each in sorted(directories)
            if not os.access(each, os.W_OK)
        ]
        try:
            pin = format_public_key(require_pin(self._statements.directory))
        except NefiaError as error:
            obstacles.append(error.message)
        certificate = own_ca.pem_of(credentials.certificate).decode()
        progress = progress_of(credentials)
        return Report(certificate, progress, signs_for, pin, "; ".join(obstacles), invited)

    @performs(RenewCertificate)
    async def renew(self, request: RenewCertificate) -> Renewed:
        """Issue the successor of a member's certificate. Raises NefiaError.

        It does not matter who asks, because the result is of use only with the member's key.
        """
        old = own_ca.parse_certificate(request.certificate.encode())
        await self._late.poll()
        now = self._signing_time()  # Read first, so that a revocation after the check covers it.
        node_id = await self._require_current(describe(old))
        ca = await self._outside.in_thread(own_ca.load_ca, self._files)
        new = own_ca.renew(ca, old, node_id, now)
        expires_at = format_second(describe(own_ca.parse_certificate(new)).not_after.timestamp())
        _log.info("certificate_renewed", node_id=node_id, expires_at=expires_at)
        return Renewed(new.decode())

    async def _require_current(self, certificate: Description) -> str:
        """Return the id of the member whose current, unrevoked certificate this is.

        Unlike a late renewal, this can ask the member itself, and can wait for a leader.
        """
        node = self._node()
        node_id = min(certificate.node_ids, default="")
        if node_id != self._node_id:
            # This node's log may lack a removal, so the leader is asked too.
            view = await node.list_members()
            if view.note is not None:
                raise NoLeader("no leader has confirmed that the node is a member")
            if not any(each.id == node_id for each in view.members):
                raise NotMember(f"{printable(node_id)} is not a member of this cluster")
        configuration = self._configuration
        if node_id not in configuration.ids:
            raise NotMember(f"{printable(node_id)} is not a member of this cluster")
        trust = Trust(configuration.revoked_keys, True, configuration.revoked_names)
        if refusal := trust.refuse(node_id, certificate.shown):
            raise TLSFailed(refusal.message)
        # The recorded key may be stale, since the leader's connections outlast a change of key.
        current = own_ca.parse_certificate((await self._reports.of(node_id)).certificate.encode())
        if own_ca.key_of(current) != certificate.key_fingerprint:
            raise TLSFailed(f"{node_id} uses another key than that of this certificate")
        # The member's report could lie, so the certificate on its connection is checked too. A
        # provisional certificate is replaced only through `late_renewal`.
        shown = node.certificate_of(node_id)
        if certificate.is_provisional or shown is None or shown.is_provisional:
            raise TLSFailed(f"{node_id} is not connected, or has only a provisional certificate")
        return node_id

    @performs(CertificateSurvey)
    async def survey(self, request: CertificateSurvey) -> Survey:
        """Ask all members for their reports. Raises NefiaError."""
        node = self._node()
        node.replica.require_member()
        configuration = self._configuration
        plan = self._rotation.plan()
        reports = await self._reports.of_all(configuration.ids)
        members = []
        for member in configuration.members:
            report = reports[member.id]
            members.append(
                SurveyedMember(
                    id=member.id,
                    address=member.address,
                    voter=member.voter,
                    key=member.keys[-1] if member.keys else "",
                    not_before=configuration.not_before(member.id),
                    report=report if isinstance(report, Report) else None,
                    error=None if isinstance(report, Report) else report.message,
                )
            )
        return Survey(
            cluster_id=node.cluster_id,
            leader_id=node.leader_id,
            next_version=self._statements.next_version(ca_rotation.KIND),
            earlier_cas=[*plan.replaces, plan.ca_key] if plan else [],
            members=members,
        )

"""Keeps a daemon's certificate valid: renews it, and takes this node's steps of a CA rotation.

* **Renewal.** When the certificate is due, this node looks for the *holder*, which is the member
  that has the CA key, and asks it for a successor.
* **A misdated certificate** has expired, is not valid yet, or is only *provisional*, having been
  issued without a leader. It is replaced by an earlier certificate, or through `late_renewal`.
* **CA rotation.** The operator signs a plan. Each node trusts the new CA, switches to its new
  certificate, and distrusts the old CA. It waits for the others between these steps.

All three only write the node's files, which `reloader` then loads as if an operator had written
them. One task does all three, so that they never write at once. Members ask one another through the
admin actions in `api.certificates`, from feature level 3 on.

In a credential's `path`, the first certificate is the node's own, and the last is its CA.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial

import structlog
import trio

from nefia.admin.actions.action import performs
from nefia.api.action import R, Request
from nefia.api.certificates import (
    CertificateReport,
    CertificateSurvey,
    Progress,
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
from nefia.base.errors import NefiaError, NewerFormat, NoLeader, NotMember, TLSFailed
from nefia.base.feature_levels import LATE_LEVEL
from nefia.base.text import format_second, parse_address, printable
from nefia.net.trust import Trust
from nefia.node.node import Node
from nefia.provisioning.late_renewal import LateRenewal
from nefia.provisioning.reloader import CredentialsReloader
from nefia.provisioning.statements import Statements
from nefia.provisioning.surroundings import Surroundings
from nefia.raft.configuration import Configuration, Member
from nefia.state.commands import PutStatement
from nefia.tls import ca_rotation, own_ca
from nefia.tls.ca_rotation import RotationPlan, Step, progress_of
from nefia.tls.certificates import CERTIFICATE_CLOCK_SKEW, NODE_LIFETIME, Description, describe
from nefia.tls.keystore import CA_KEY
from nefia.tls.openssl import x509
from nefia.tls.operator_key import format_public_key, require_pin

TICK_SECONDS = 1.0
"""How often the task checks, without any I/O, whether it has work."""
STEADY_TICKS = 10
"""No certificate is replaced until the date has run evenly for this many ticks."""
ASK_SECONDS = 5.0
LATE_TICKS = 2
"""The pause between two attempts to replace a certificate that is not valid now."""
RECHECK_SECONDS = 30.0
"""How often the CA key is looked for, and a failed renewal is retried."""
UNANSWERED_SECONDS = 2.0
"""How soon a connected member that has not answered is asked again. It may be starting."""
RETRIES_PER_LIFETIME = 40
"""A short-lived certificate is retried sooner, this many times in its life."""
PATIENCE_SECONDS = 10.0
"""How long the CA key may be out of reach without a warning, as while its member restarts."""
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
        self.holder = ""
        """The member that last had the key of this node's CA."""
        self._was_held = False
        """True once a holder has been found. A CA key that was always offline needs no warning."""
        self._missed_since = math.inf
        """Since when no member has been found with that key."""
        self._next_search = -math.inf
        self._searched: object = None
        """The connected members at the last search for the holder, and whether renewal was due.
        If either changes, the next search starts at once."""
        self._problem: StatusWarning | None = None
        """Why the latest renewal or step has failed."""
        self._blockers: list[str] = []
        """The members for which the next step of a rotation waited at the last attempt."""
        self._unfinished: set[str] = set()
        """The other members of a rotation that this daemon has not yet seen finish it."""
        self._replaced_cas: list[str] = []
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
        failed: Callable[[str], StatusWarning] = remarks.RotationFailed
        try:
            self._refresh()
            await self._late.compare_clocks()
            plan = self._plan()
            step = plan.next_step(self._node_id, self._own) if plan else None
            if plan and step:
                await self._take(plan, step)
            elif plan and self._unfinished:
                await self._follow_others(plan)
            # Once this node has its new certificate, the rotation does not hold up its renewal.
            if self._renews and self._issuer and step in (None, Step.DISTRUST):
                failed = remarks.RenewalFailed
                self._refresh()
                if not (self._is_misdated() or own_ca.is_due(self._loaded, self._clock.now())):
                    self._problem = None  # It was about a date that has turned out wrong.
                await self._renew_if_due()
                await self._replace_if_misdated()
            else:
                self._problem = None
                self._missed_since = math.inf
                self._searched = None
        except NefiaError as error:
            self._note_problem(failed, error)

    def _note_problem(self, kind: Callable[[str], StatusWarning], error: NefiaError) -> None:
        problem = kind(printable(error.message, MAX_REASON_CHARACTERS))
        if problem != self._problem:
            _log.warning("certificate_not_replaced", reason=str(problem))
        self._problem = problem

    def _refresh(self) -> None:
        """Adopt the credentials that the reloader has loaded since the last call."""
        if (loaded := self._reloader.credentials) is not self._loaded:
            self._loaded = loaded
            self._own = progress_of(loaded)
            self._issuer = own_ca.own_issuer(loaded.certificate, loaded.cas)
            self._problem = None
            self._searched = None

    def warnings(self) -> list[Remark]:
        found: list[Remark | None] = []
        by_hand = None
        with suppress(NefiaError):
            found += [self._rotation_warning(), self._left_out_warning()]
            by_hand = self._by_hand_warning()
            if expired := self._late.expired_members():
                found.append(remarks.MembersExpired(tuple(expired)))
        found.append(by_hand or self._problem)
        found.append(self._reloader.credentials.notice(self._clock.now()))
        if error := self._clock.error():
            found.append(remarks.ClockOverruled(round(error.total_seconds() / 3600)))
        if self._outside.clock.now() >= self._missed_since + PATIENCE_SECONDS:
            found.append(remarks.CaKeyMissing(CA_KEY))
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

    # Asking the members.

    @property
    def _configuration(self) -> Configuration:
        return self._node().configuration

    @property
    def _may_ask(self) -> bool:
        """False while a member runs a release that does not know these requests."""
        return self._node().replica.feature_level >= PutStatement.level

    def _require_may_ask(self) -> None:
        if not self._may_ask:
            raise NewerFormat(
                "a member runs a version of nefia that cannot renew certificates or replace the CA",
                hint="upgrade all members first; nefia cluster members -o json has their levels",
            )

    async def _report_of(self, node_id: str) -> Report:
        """Raises NefiaError."""
        if node_id == self._node_id:
            return (await self.report(CertificateReport())).report
        self._require_may_ask()
        return (await self._ask(node_id, CertificateReport())).report

    async def _ask(self, node_id: str, request: Request[R]) -> R:
        return await self._node().forwarder.ask(node_id, request, ASK_SECONDS)

    async def _reports_of(self, node_ids: Iterable[str]) -> dict[str, Report | NefiaError]:
        reports: dict[str, Report | NefiaError] = {}

        async def ask(node_id: str) -> None:
            try:
                reports[node_id] = await self._report_of(node_id)
            except NefiaError as error:
                reports[node_id] = error

        async with trio.open_nursery() as nursery:
            for node_id in sorted(node_ids):
                nursery.start_soon(ask, node_id)
        return reports

    @performs(CertificateReport)
    async def report(self, request: CertificateReport) -> Reported:
        return Reported(await self._outside.in_thread(self._read_report, self._invited()))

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

    # Renewal.

    async def _renew_if_due(self) -> None:
        node = self._node()
        loaded = self._loaded
        is_due = self._is_due()
        members = self._configuration.ids if self._may_ask else {self._node_id}
        connected = sorted(each for each in members if node.certificate_of(each))
        if (connected, is_due) == self._searched and self._outside.clock.now() < self._next_search:
            return
        lifetime_seconds = own_ca.lifetime_of(loaded.path[0]).total_seconds()
        pause = min(RECHECK_SECONDS, lifetime_seconds / RETRIES_PER_LIFETIME)
        self._searched = (connected, is_due)
        self._next_search = self._outside.clock.now() + pause
        await self._find_holder(connected)
        if not (is_due and self.holder):
            return
        await self._late.poll()
        if not self._is_due():  # The other voters' clocks say otherwise.
            return
        pem = own_ca.pem_of(loaded.certificate).decode()
        if self.holder == self._node_id:
            renewed = await self.renew(RenewCertificate(pem))
        else:
            renewed = await self._ask(self.holder, RenewCertificate(pem))
        new = own_ca.parse_certificate(renewed.certificate.encode())
        if describe(new).not_after <= loaded.path[0].not_after:
            raise TLSFailed(
                f"the certificate from {self.holder} expires no later than the present one"
            )
        await self._install(loaded.certificate, new, "the certificate was renewed")

    def _is_due(self) -> bool:
        # Until the connections are replaced, this node still reports its previous certificate.
        is_settled = self._loaded is self._reloader.in_use and self._is_steady()
        if not is_settled or self._loaded.path[0].is_provisional:
            return False
        # The holder may be too old for a late renewal, but can be asked while connections last.
        if self._is_misdated() and self._may_ask_late:
            return False
        return own_ca.is_due(self._loaded, self._clock.now())

    @property
    def _may_ask_late(self) -> bool:
        holder = self._configuration.get(self.holder)
        return holder is None or holder.id == self._node_id or holder.features >= LATE_LEVEL

    async def _install(self, old: x509.Certificate, new: x509.Certificate, reason: str) -> None:
        install = partial(own_ca.install, self._files, self._node_id)
        await self._outside.in_thread(install, old, new, self._signing_time())
        await self._reloader.reload(reason)

    async def _find_holder(self, connected: list[str]) -> None:
        """Set `holder`. The previous holder is asked first."""
        previous = self.holder
        is_certain = self._may_ask
        for node_id in sorted(connected, key=lambda each: each != previous):
            try:
                report = await self._report_of(node_id)
            except NefiaError:
                soon = self._outside.clock.now() + UNANSWERED_SECONDS
                self._next_search = min(self._next_search, soon)
                is_certain = False
                continue
            if report.signs_for == self._own.issuer:
                self.holder = node_id
                self._was_held = True
                self._missed_since = math.inf
                return
        self.holder = ""
        is_expected = self._issuer is not None and own_ca.belongs_on_member(self._issuer)
        if is_certain and (self._was_held or is_expected):
            self._missed_since = min(self._missed_since, self._outside.clock.now())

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
        current = own_ca.parse_certificate((await self._report_of(node_id)).certificate.encode())
        if own_ca.key_of(current) != certificate.key_fingerprint:
            raise TLSFailed(f"{node_id} uses another key than that of this certificate")
        # The member's report could lie, so the certificate on its connection is checked too. A
        # provisional certificate is replaced only through `late_renewal`.
        shown = node.certificate_of(node_id)
        if certificate.is_provisional or shown is None or shown.is_provisional:
            raise TLSFailed(f"{node_id} is not connected, or has only a provisional certificate")
        return node_id

    # Certificates that are not valid now.

    def _is_misdated(self) -> bool:
        own = self._loaded.path[0]
        return own.is_provisional or not own.is_valid_at(self._clock.now())

    async def _replace_if_misdated(self) -> None:
        """Fall back on an earlier certificate, or get a new one. Raises NefiaError."""
        self._refresh()
        if not (self._is_misdated() and self._is_steady()):
            return
        if self._outside.clock.now() < self._next_late:
            return
        loaded = self._loaded
        found = await self._late.poll()
        self._next_late = self._outside.clock.now() + LATE_TICKS * TICK_SECONDS
        if not (self._is_misdated() and self._is_steady()):  # The voters' clocks say otherwise.
            return
        now = self._clock.now()
        first_second = self._configuration.not_before(self._node_id)
        find = partial(own_ca.fallback, self._files, loaded, now, first_second)
        if earlier := await self._outside.in_thread(find):
            await self._install(loaded.certificate, earlier, "the previous certificate is valid")
            return
        is_early = (now + CERTIFICATE_CLOCK_SKEW).timestamp() < first_second
        if is_early or not loaded.path[-1].is_valid_at(now):
            return  # No certificate could be valid at this date, and `warning` names the cause.
        try:
            new = own_ca.parse_certificate(await self._late.obtain(loaded.certificate, found))
        except NoLeader:
            self._problem = None  # The provisional certificate serves until there is one.
        except NotMember as error:
            self._note_problem(remarks.RenewalRefused, error)
        else:
            await self._install(loaded.certificate, new, "the certificate was renewed")

    def _by_hand_warning(self) -> StatusWarning | None:
        """Return a warning if this node's certificate has expired, and will stay so."""
        self._refresh()
        own = self._loaded.path[0]
        ca = self._loaded.path[-1]
        now = self._clock.now()
        member = self._configuration.get(self._node_id)
        plan = self._plan()
        is_shut_out = isinstance(self._problem, remarks.RenewalRefused)
        if now < self._loaded.expires_at or member is None or is_shut_out:
            return None
        step = plan.next_step(self._node_id, self._own) if plan else None
        is_rotating = step in (Step.TRUST, Step.SWITCH)
        has_ca_ended = ca.not_after <= now
        reasons = (
            (has_ca_ended, "its CA has expired"),
            (not self._issuer, "nefia has not issued it"),
            (is_rotating, "a CA rotation is unfinished"),
            (not self._renews, "tls_auto_renew is false"),
        )
        reason = next((why for applies, why in reasons if applies), "")
        if not reason and isinstance(self._problem, remarks.RenewalFailed):
            reason = self._problem.reason
        if not reason:
            return None
        # A certificate that ends with its CA was cut short.
        lifetime = NODE_LIFETIME if has_ca_ended else own_ca.lifetime_of(own)
        return remarks.RenewByHand(
            reason=reason,
            node=self._node_id,
            host=parse_address(member.address)[0],
            is_witness=own.is_witness,
            lifetime_s=int(lifetime.total_seconds()),
            cert_file=str(self._files.cert),
            key_file=str(self._files.key),
            ca_file=str(self._files.ca),
            is_own_ca=self._issuer is not None,
            needs_new_ca=has_ca_ended or is_rotating,
        )

    # CA rotation.

    def _plan(self) -> RotationPlan | None:
        statement = self._statements.accepted(ca_rotation.KIND)
        return RotationPlan.decode(statement.body) if statement else None

    def replaced_cas(self) -> list[str]:
        """Return the CAs that the newest rotation replaces, as last known while no node runs."""
        with suppress(NefiaError):
            plan = self._plan()
            self._replaced_cas = plan.replaces if plan else []
        return self._replaced_cas

    def _others_in(self, plan: RotationPlan) -> set[str]:
        return (plan.certificates.keys() & self._configuration.ids) - {self._node_id}

    async def _progress_of(self, node_ids: Iterable[str]) -> dict[str, Progress | None]:
        reports = await self._reports_of(node_ids)
        return {
            node_id: report.progress if isinstance(report, Report) else None
            for node_id, report in reports.items()
        }

    async def _follow_others(self, plan: RotationPlan) -> None:
        """Note who has finished the rotation, after this node has."""
        self._unfinished &= self._others_in(plan)
        connected = filter(self._node().certificate_of, self._unfinished)
        found = await self._progress_of(connected)
        self._unfinished -= {
            node_id
            for node_id, progress in found.items()
            if progress and plan.is_finished(node_id, progress)
        }

    async def _take(self, plan: RotationPlan, step: Step) -> None:
        """Take the step, unless it has to wait for other members."""
        self._unfinished = self._others_in(plan)
        others = await self._progress_of(() if step is Step.TRUST else self._unfinished)
        self._blockers = plan.blockers(step, others)
        if self._blockers:
            return
        if step is Step.DISTRUST:
            # Connections that this node has dialled may still rest on the peers' old certificates.
            await self._node().renew_connections()
        await self._outside.in_thread(
            plan.take, step, self._files, self._node_id, self._clock.now()
        )
        _log.info("ca_rotation_step", step=step.name.lower())
        await self._reloader.reload("the CA is being replaced")

    def _rotation_warning(self) -> StatusWarning | None:
        """Describe an unfinished rotation. It asks nobody, since a dead member answers late."""
        if (plan := self._plan()) is None:
            return None
        self._refresh()
        absent = {each for each in self._others_in(plan) if not self._node().certificate_of(each)}
        if (step := plan.next_step(self._node_id, self._own)) is None:
            unfinished = sorted(absent & self._unfinished)
            return remarks.RotationUnconfirmed(unfinished) if unfinished else None
        if blockers := sorted({*self._blockers, *absent}):
            end = self._reloader.expires_at if step is Step.SWITCH else None
            return remarks.RotationWaits(blockers, end)
        return remarks.RotationInProgress()

    def _left_out_warning(self) -> StatusWarning | None:
        """Name the members that cannot connect because the rotation has not certified them."""
        if (statement := self._statements.accepted(ca_rotation.KIND)) is None:
            return None
        plan = RotationPlan.decode(statement.body)
        configuration = self._configuration

        def is_left_out(member: Member) -> bool:
            newest_key = member.keys[-1] if member.keys else ""
            if plan.left_out.get(member.id) == newest_key:
                return True
            # A node that was invited before the rotation may have been added after it.
            invited_s = configuration.not_before(member.id)
            return member.id not in plan.certificates and 0 < invited_s < statement.signed_s

        left_out = [
            member.id
            for member in configuration.members
            if is_left_out(member) and not self._node().certificate_of(member.id)
        ]
        return remarks.RotationLeftOut(left_out) if left_out else None

    @performs(CertificateSurvey)
    async def survey(self, request: CertificateSurvey) -> Survey:
        """Ask all members for their reports. Raises NefiaError."""
        node = self._node()
        node.replica.require_member()
        self._require_may_ask()
        configuration = self._configuration
        plan = self._plan()
        reports = await self._reports_of(configuration.ids)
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

"""Takes this node's steps of a CA rotation, each once the other members are ready for it.

`tls.ca_rotation` has the operator's signed plan, and says what each step does to the files.
"""

from collections.abc import Iterable
from contextlib import suppress

import structlog

from nefia.api.certificates import Progress, Report
from nefia.api.remarks import daemon as remarks
from nefia.api.remarks.remark import StatusWarning
from nefia.base.errors import NefiaError
from nefia.provisioning.certificate_reports import Reports
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.reloader import CredentialsReloader
from nefia.provisioning.statements import Statements
from nefia.raft.configuration import Member
from nefia.tls import ca_rotation
from nefia.tls.ca_rotation import RotationPlan, Step

_log = structlog.get_logger("nefia.certificates")


class Rotation:
    """Its methods raise NefiaError while no node runs, except for `replaced_cas`."""

    def __init__(
        self,
        outside: Surroundings,
        reloader: CredentialsReloader,
        statements: Statements,
        reports: Reports,
    ) -> None:
        self._outside = outside
        self._reloader = reloader
        self._statements = statements
        self._reports = reports
        self._node = reports.node
        self._node_id = reloader.node_id
        self._blockers: list[str] = []
        """The members for which the next step waited at the last attempt."""
        self._unfinished: set[str] = set()
        """The other members of the rotation that this daemon has not yet seen finish it."""
        self._replaced_cas: list[str] = []

    def plan(self) -> RotationPlan | None:
        statement = self._statements.accepted(ca_rotation.KIND)
        return RotationPlan.decode(statement.body) if statement else None

    def replaced_cas(self) -> list[str]:
        """Return the CAs that the newest rotation replaces, as last known while no node runs."""
        with suppress(NefiaError):
            plan = self.plan()
            self._replaced_cas = plan.replaces if plan else []
        return self._replaced_cas

    def _others_in(self, plan: RotationPlan) -> set[str]:
        return (plan.certificates.keys() & self._node().configuration.ids) - {self._node_id}

    async def _progress_of(self, node_ids: Iterable[str]) -> dict[str, Progress | None]:
        reports = await self._reports.of_all(node_ids)
        return {
            node_id: report.progress if isinstance(report, Report) else None
            for node_id, report in reports.items()
        }

    async def follow_others(self, plan: RotationPlan) -> None:
        """Note who has finished the rotation, after this node has."""
        if not self._unfinished:
            return
        self._unfinished &= self._others_in(plan)
        connected = filter(self._node().certificate_of, self._unfinished)
        found = await self._progress_of(connected)
        self._unfinished -= {
            node_id
            for node_id, progress in found.items()
            if progress and plan.is_finished(node_id, progress)
        }

    async def take(self, plan: RotationPlan, step: Step) -> None:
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
            plan.take, step, self._reloader.files, self._node_id, self._reloader.now()
        )
        _log.info("ca_rotation_step", step=step.name.lower())
        await self._reloader.reload("the CA is being replaced")

    def warning(self, own: Progress) -> StatusWarning | None:
        """Describe an unfinished rotation. It asks nobody, since a dead member answers late."""
        if (plan := self.plan()) is None:
            return None
        absent = {each for each in self._others_in(plan) if not self._node().certificate_of(each)}
        if (step := plan.next_step(self._node_id, own)) is None:
            unfinished = sorted(absent & self._unfinished)
            return remarks.RotationUnconfirmed(unfinished) if unfinished else None
        if blockers := sorted({*self._blockers, *absent}):
            end = self._reloader.expires_at if step is Step.SWITCH else None
            return remarks.RotationWaits(blockers, end)
        return remarks.RotationInProgress()

    def left_out_warning(self) -> StatusWarning | None:
        """Name the members that cannot connect because the rotation has not certified them."""
        if (statement := self._statements.accepted(ca_rotation.KIND)) is None:
            return None
        plan = RotationPlan.decode(statement.body)
        configuration = self._node().configuration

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

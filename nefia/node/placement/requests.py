"""Performs the operators' requests: a switchover, a drain, and the stop of a service."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TypeAlias

import structlog
import trio

from nefia.api.cluster import ServiceChanged
from nefia.api.history import Drained, Happening, ServiceSwitched, SwitchoverCalledOff, Undrained
from nefia.api.members import Changed, Transferred
from nefia.api.remarks import causes
from nefia.base.errors import CannotServe, Conflict, NefiaError, NotMember
from nefia.base.text import listed
from nefia.node.cluster import followers
from nefia.node.job_wait import timeout_of
from nefia.node.leader_services import require_fenced
from nefia.node.placement.leader_placement import LeaderPlacement
from nefia.node.placement.leadership_transfer import RECORD_SECONDS, LeadershipTransfer
from nefia.node.placement.picture import Move
from nefia.raft.leader_preference import best_first
from nefia.state.cluster.placement import BY_PORTAL, DRAINED, PASSED_OVER, STOPPED, YES
from nefia.state.commands import AdvanceTime, Remember

MOVE_SECONDS = 30.0
"""How long `drain` waits for the leader to step down. Services may take a while to stop."""
LOOK_AT_JOBS_SECONDS = 0.5

OtherScripts: TypeAlias = Callable[[Iterable[str]], Awaitable[dict[str, list[str]]]]
"""See `DriftMonitor.other_scripts_on`."""

_log = structlog.get_logger("nefia.node")


class PlacementRequests:
    """Its methods raise NotLeader or NoLeader unless this node leads."""

    def __init__(
        self, placement: LeaderPlacement, transfers: LeadershipTransfer, other_scripts: OtherScripts
    ) -> None:
        self._other_scripts = other_scripts
        self._placement = placement
        self._records = placement.records
        self._health = placement.records.health
        self._transfers = transfers
        self._replica = transfers.replica
        self._lock = trio.Lock()

    async def transfer(self, to: str | None, reason: str, *, force: bool = False) -> Transferred:
        """Run a switchover, after which this node's priority does not bring the leadership back.

        Raises like `LeadershipTransfer.transfer`. A transfer to this node does nothing.
        """
        self._replica.require_leader()
        node_id = self._replica.raft.node_id
        if to == node_id:
            self._transfers.lock.require_free()  # Otherwise this node would not stay the leader.
            return Transferred(to, self._replica.raft.term)
        self._require_no_data()
        if not force:
            await self._require_declared_data()
            to = await self.require_same_code(to)
        undo: list[Remember] = []

        async def on_chosen(target: str) -> None:
            """Until the jobs have ended, nothing is recorded that `cancel_transfer` must undo."""
            if target in self._health.placement.passed_over:
                # Otherwise its priority would soon make the move that has been called off.
                undo.append(Remember(PASSED_OVER, target, YES))
            undo.append(Remember(PASSED_OVER, node_id, ""))
            await self._records.write(Remember(PASSED_OVER, node_id, YES))
            await self._records.forgive(target)  # Or it would give the lead back at once.

        try:
            cause = causes.Requested(reason)
            return await self._transfers.transfer(
                to, cause, on_chosen=on_chosen, force=force, stays_with_data=not force
            )
        except NefiaError:
            await self._records.write(*undo)
            raise
        except trio.Cancelled:
            if self._transfers.services().are_jobs_finishing:
                self._placement.carry_on(partial(self._transfer_unattended, to, reason, force))
            raise
        finally:
            self._health.notify()

    async def require_same_code(self, to: str | None = None) -> str | None:
        """Raise CannotServe if a planned move would run another version of a service's script.

        Return `to`. Without one, return a successor if only some of the others have the scripts.
        """
        raft = self._replica.raft
        others = followers.eligible(raft, self._transfers.clock.now(), 0) - {raft.node_id}
        scripts = await self._other_scripts(others & {to} if to else others)
        equal = [node_id for node_id, differing in scripts.items() if not differing]
        if len(equal) == len(scripts):
            return to
        if equal:
            return best_first(equal, raft.eligibility)[0]
        paths = sorted({path for differing in scripts.values() for path in differing})
        raise CannotServe(
            f"{listed(sorted(scripts))} would run another version of {listed(paths)}",
            hint="name it in its service's files: and run nefia config push on the node with the "
            "right version, or copy it. To move the services anyway, add --force",
            reason="other_code",
        )

    def _require_no_data(self) -> None:
        """Raise CannotServe if the services would leave their data behind."""
        node_id = self._replica.raft.node_id
        if pinned := self._transfers.services().pinned_here():
            raise CannotServe(
                f"{listed(pinned)} can run only on {node_id}, which has the data",
                hint="move the data as docs/guides/data.md describes. To go on with only the "
                f"other services, run on {node_id}: nefia cluster drain {node_id} --force",
                reason="pinned_data",
            )

    async def _require_declared_data(self) -> None:
        """Raise CannotServe if a service has data here of which the cluster knows nothing."""
        if fault := await self._transfers.undeclared_data():
            raise CannotServe(
                str(fault),
                hint="do that first. To move without those files, add --force",
                reason="pinned_data",
            )

    async def require_free_to_leave(self) -> None:
        """Raise CannotServe if a drain or a removal of this node would leave data or code behind.

        Unlike a switchover, neither can be called off once the services have stopped and saved.
        """
        await self._require_declared_data()
        await self.require_same_code()
        if await self._transfers.services().try_stops():
            await self._require_declared_data()

    async def _require_drainable(self, node_id: str) -> None:
        if node_id == self._replica.raft.node_id and node_id not in self.drains():
            self._require_no_data()
            await self.require_free_to_leave()

    async def cancel_transfer(self, reason: str) -> Changed:
        """Call off the switchover of `transfer`, if there is one.

        Raises Conflict if the services move all the same, whether or not it was called off.
        """
        self._replica.require_leader()
        lock = self._transfers.lock
        is_requested = isinstance(lock.cause, causes.Requested)
        is_called_off = is_requested and lock.call_off(reason or "an operator has cancelled it")
        if is_called_off:
            await lock.until_released()
            clock = self._transfers.clock
            with clock.deadline_scope(clock.now() + RECORD_SECONDS):
                await self._transfers.history.record(SwitchoverCalledOff(), reason=reason)
        elif is_requested:
            raise Conflict(
                "it is too late to call the switchover off: the services are already stopping",
                hint="only the wait for jobs can be called off. If a service stops slowly because "
                "it finishes jobs, give it finishes_jobs: true",
            )
        # `_transfer_unattended` may still be undoing its records, but it moves nothing any more.
        askers = self._transfers.services().job_wait.askers - ({self} if is_called_off else set())
        if not lock.cause and not askers:
            return Changed(is_called_off)
        raise Conflict(
            "the switchover is called off, but the services will move or stop for another reason"
            if is_called_off
            else "the services move or stop for another reason than transfer-leader",
            changed=is_called_off,
            hint="nefia why on the leader gives the reason; nefia cluster resume ends a drain",
        )

    async def _transfer_unattended(self, to: str | None, reason: str, force: bool) -> None:
        """Go on with a switchover whose client has gone, as when a job outlasts its timeout."""
        job_wait = self._transfers.services().job_wait
        job_wait.begin(self, str(causes.Requested(reason)))
        try:
            await self.transfer(to, reason, force=force)
        except NefiaError as error:
            _log.warning("hand_over_failed", to=to, reason=error.message)
        finally:
            job_wait.end(self)

    async def forgive(self, node_id: str) -> None:
        """See `PlacementRecords.forgive`."""
        await self._records.forgive(node_id)

    async def drain(self, node_id: str, reason: str, *, force: bool) -> Changed:
        """Keep the services off a member until `resume`. It leads only if no other node can.

        If it leads now, wait until its jobs have ended and it has stepped down. Raises NotMember
        and CannotServe, and like `require_fenced`.
        """
        self._require_member(node_id)
        if not force:
            await self._require_drainable(node_id)
        raft = self._replica.raft
        command = Remember(DRAINED, node_id, YES)

        def require_another() -> None:
            if not force:
                followers.require_other_eligible(raft, self._transfers.clock.now(), node_id)

        changed = await self._set(command, Drained(node_id), reason, require_another)
        if node_id == raft.node_id:
            await self._await_own_drain(is_new=changed)
        return Changed(changed)

    async def _await_own_drain(self, *, is_new: bool) -> None:
        """A script reboots the machine next, so a repeated drain waits for the jobs too."""
        raft = self._replica.raft
        services = self._transfers.services()
        term = raft.term

        def has_stepped_down() -> bool:
            return not raft.leader or raft.term > term

        def awaits_jobs() -> bool:
            return not has_stepped_down() and any(each.awaits_jobs for each in services.status())

        is_moving = isinstance(self._placement.decision, Move)
        will_step_down = is_new and (services.is_serving or is_moving)
        if will_step_down:
            await self._replica.until(has_stepped_down, MOVE_SECONDS)
        # The workers' stop_timeout limits this wait.
        if awaits_jobs():
            while awaits_jobs():
                await self._replica.until(has_stepped_down, LOOK_AT_JOBS_SECONDS)
            if raft.node_id in self.drains():  # The other services stop only now.
                await self._replica.until(has_stepped_down, MOVE_SECONDS)
        if will_step_down and not services.is_serving:
            require_fenced(self._replica, services)

    async def resume(self, node_id: str, reason: str) -> Changed:
        """Undo `drain`. Raises NotMember."""
        self._require_member(node_id)
        return Changed(await self._set(Remember(DRAINED, node_id, ""), Undrained(node_id), reason))

    def drains(self) -> Mapping[str, str]:
        """Return the drained nodes, each with `YES` or `BY_PORTAL`."""
        return self._replica.applier.machine.service_lease.remembered(DRAINED)

    async def set_by_portal(
        self, node_id: str, *, is_drained: bool, require: Callable[[], None]
    ) -> Changed:
        """Drain or resume a member, unless `require` raises. No other drain comes in between.

        It does not wait for the services to move, since the portal is one of them.
        """
        self._require_member(node_id)
        if is_drained:
            await self._require_drainable(node_id)
            command = Remember(DRAINED, node_id, BY_PORTAL)
            what = Drained(node_id)
            return Changed(await self._set(command, what, "", require))
        resumption = Remember(DRAINED, node_id, "")
        return Changed(await self._set(resumption, Undrained(node_id), "", require))

    async def set_service_running(self, name: str, *, runs: bool, reason: str) -> ServiceChanged:
        """Start or stop a service, on this and all later leaders. Raises NotFound."""
        self._replica.require_leader()
        services = self._transfers.services()
        services.view(name)
        what = ServiceSwitched(name, "started" if runs else "stopped")
        timeouts = services.job_timeouts(name)
        changed = await self._set(Remember(STOPPED, name, "" if runs else YES), what, reason)
        await services.settle(name)
        cut_short_by = timeout_of([name]) if services.job_timeouts(name) > timeouts else ""
        return ServiceChanged(changed, services.view(name), cut_short_by)

    async def commit_unless(self, refuse: Callable[[], None], commands: Iterable[Remember]) -> None:
        """Commit `commands`, unless `refuse` raises. No `service start` or `stop` comes between."""
        async with self._lock:
            # Unlike a read, this also waits for a change whose client has given up.
            await self._replica.change(AdvanceTime())
            refuse()
            for command in commands:
                await self._records.commit(command)

    async def _set(
        self,
        command: Remember,
        what: Happening,
        reason: str,
        require: Callable[[], None] = lambda: None,
    ) -> bool:
        """Commit a request and record it in the history. Return False if it is in force already."""
        async with self._lock:
            in_force = (await self._replica.read()).service_lease.remembered(command.service)
            if (command.key in in_force) == bool(command.value):
                if command.value == YES and in_force[command.key] == BY_PORTAL:
                    await self._records.commit(command)  # The portal must not undo an operator.
                return False
            require()
            await self._records.commit(command)
            node_id = command.key if command.service == DRAINED else None
            await self._transfers.history.record(what, node_id, reason)
            return True

    def _require_member(self, node_id: str) -> None:
        self._replica.require_leader()
        if node_id not in self._replica.raft.log.configuration.ids:
            raise NotMember(
                f"{node_id} is not a member of this cluster", hint="see nefia cluster members"
            )

"""The guard's decisions about a tenure: a pure state machine without a clock, processes or files.

A *tenure* is one period in which this node may run the services. The *stop budget* is the time
after the lease in which they must end. To *fence* a service is to end it by force, and a *census*
looks for what is left of it.

The loop calls an input method with the current time, then calls `take` and performs the effects in
order. `deadline` says when `tick` is due. These rules hold for any order of events:

* A step that starts something begins only before the lease ends.
* A daemon cannot begin an older term. It can begin the same term again only after a lapse.
* Half of the stop budget after the tenure's end, all that is left is fenced. The tenure ends with
  the lease, or earlier if the daemon says so or disconnects. A daemon that has heard of a later
  term has it fenced at once.
* Until that fence is done a kill timer is armed, so the kernel kills a guard that is too late.
* The tenure is over, and another may begin, only when a census finds nothing, not even a call that
  still waits in the kernel.
* Its secret is sent only then, and only once the daemon's process has ended (`fence_proof`) and the
  services' shares are synced (`syncs`).

A tenure that ends only because its lease ran out has **lapsed**. The running services that have a
lease in the kernel are then **kept**. They get a stage of their own, to which the same rules apply
with a longer lease and a shorter stop budget (`extension_of`). Renewals prolong that stage, and
start nothing. A new tenure of the same term takes its services back; any other end stops them.

A service whose data is only on this node is not killed with its tenure, since no other node may
start it. It gets its stop signal at once, and **saves** for up to `SAVING_SECONDS`. It then belongs
to no stage, and only its own next start waits for it. The kill timer covers that time too.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence

from attrs import define

from nefia.guard.effects import Census, Effect, EffectQueue, KillAll, SetKillTimer, TakeCensus
from nefia.guard.fence_proof import TenureProof
from nefia.guard.ipc import (
    MAX_LEASE_SECONDS,
    Ending,
    Fenced,
    LeaseHeld,
    Over,
    Pledged,
    Saving,
    Share,
    Unsynced,
)
from nefia.guard.lifecycle import Lifecycles, ServiceSpec
from nefia.guard.plan import Plan
from nefia.guard.stop_budget import (
    FENCE_AT,
    FENCE_TAKES,
    KEPT_BUDGET,
    SAVING_KILL_SECONDS,
    SAVING_SECONDS,
    extension_of,
)
from nefia.guard.syncs import Syncs

LEFTOVERS_SECONDS = 10.0
"""The time limit for removing one service's leftovers."""
UNMOUNT_WAIT_SECONDS = 2.0
"""How long after the fence a clean-up that may unmount a share waits for the syncs. It must not
wait for a server that is cut off, since it may have a route or an address to give up."""
LEASE_ENDED = "the lease has ended"


@define(eq=False)
class _Stage:
    """Services that end together: those of a tenure, or those kept after it.

    It lasts until nothing of them is left.
    """

    services: Lifecycles
    term: int
    lease_end: float
    stop_budget: float
    fence_at: float = math.inf
    """The time at which services are fenced. It is infinity until the stage ends."""
    is_fenced: bool = False
    """The services have been fenced, or were gone before."""
    is_cleaning: bool = False
    """The services are gone, and their clean-up has begun."""

    @property
    def has_ended(self) -> bool:
        return self.fence_at < math.inf

    @property
    def due(self) -> float:
        if not self.has_ended:
            return self.lease_end
        return math.inf if self.is_fenced else self.fence_at

    @property
    def kill_at(self) -> float:
        """The time at which the kernel is to kill the guard.

        A guard that has not noticed the lease's end when the fence is due is frozen. A guard that
        has noticed it gets the time to fence.
        """
        if self.is_fenced:
            return math.inf
        part = FENCE_AT + FENCE_TAKES if self.has_ended else FENCE_AT
        return self.lease_end + part * self.stop_budget


class TenureMachine:
    """The guard's state machine. For `new_secret`, see `TenureProof`."""

    def __init__(self, now: float, new_secret: Callable[[], bytes]) -> None:
        self.newest_term = -1
        """The newest term that the connected daemon has begun."""
        self.leaving = False
        """The guard has been told to exit."""
        self._out = EffectQueue(now)
        self._syncs = Syncs(self._out)
        self._services = Lifecycles(self._out, self._syncs)
        """The services of the tenure, or the leftovers that are being removed."""
        self._saving = Lifecycles(self._out, self._syncs)
        self._told_saving: dict[str, tuple[str, ...]] = {}
        """What the daemon has last heard of those services."""
        self._saving_due = math.inf
        """The time of their next kill that the kill timer knows."""
        self._may_not_save: set[str] = set()
        """The services whose data has moved during the newest term."""
        self._tenure: _Stage | None = None
        self._kept: _Stage | None = None
        """It exists only after the tenure has ended, and may outlast it."""
        self._has_lapsed = False
        """The newest term has ended by a lapse and by nothing else, so it may begin again."""
        self._proof = TenureProof(new_secret)
        self._pending_removal: Mapping[str, Plan] | None = None
        """Leftovers to remove once nothing runs."""
        self._last_seq = 0
        """The `seq` that the next `Over` carries."""

    # Queries.

    @property
    def deadline(self) -> float:
        """The time at which `tick` is due, or infinity."""
        dues = [each.due for each in self._stages] + [each.due for each in self._all_services]
        return min(*dues, self._out.census_at, self._proof.due, self._syncs.due)

    @property
    def lease_end(self) -> float:
        """The time until which something may be started; -infinity outside a tenure."""
        return self._services.lease_end

    @property
    def running(self) -> dict[str, Plan]:
        """The plans of the services that are ready, by name."""
        return {name: plan for each in self._all_services for name, plan in each.running.items()}

    @property
    def plans(self) -> list[Plan]:
        """The plans of all services that are not gone."""
        return [plan for each in self._all_services for plan in each.plans]

    @property
    def is_idle(self) -> bool:
        return not (self._stages or self._services or self._saving)

    @property
    def may_exit(self) -> bool:
        """True once the guard was told to exit, and no service, sync or proof is pending."""
        is_pending = self._syncs.are_under_way or self._proof.due < math.inf
        return self.leaving and self.is_idle and not is_pending

    def take(self) -> list[Effect]:
        """Return the effects since the last call."""
        self._follow_saving()
        return self._out.take()

    @property
    def _stages(self) -> list[_Stage]:
        return [each for each in (self._tenure, self._kept) if each]

    @property
    def _all_services(self) -> list[Lifecycles]:
        kept = [self._kept.services] if self._kept else []
        return [self._services, *kept, self._saving]

    @property
    def _is_over(self) -> bool:
        """True if nothing is left, except for kept services that go on, and saving ones."""
        return not (self._tenure or self._services or (self._kept and self._kept.has_ended))

    def _holder_of(self, name: str) -> Lifecycles:
        return next((each for each in self._all_services if name in each.names), self._services)

    # Inputs from the daemon.

    def connect(self, now: float) -> str:
        """Accept a new daemon, or return the reason for refusing it."""
        self._advance_time(now)
        if self.leaving:
            return "the guard is ending"
        if self._out.connected:
            return "another daemon has this guard"
        self._out.connected = True
        self._last_seq = 0
        self.newest_term = -1  # Its data directory may belong to another cluster by now.
        self._proof.daemon_connected()
        self._told_saving = {}
        self._follow_saving()
        in_use = (share for plan in self.plans for share in plan.shares)
        if shares := tuple(dict.fromkeys([*self._syncs.unsynced, *in_use])):
            self._out.send(Unsynced(shares))
        return ""

    def disconnect(self, now: float) -> None:
        """End the tenure, since nothing renews the lease without a daemon."""
        self._advance_time(now)
        self._out.connected = False
        for services in self._all_services:
            services.forget_requests()
        self._syncs.forget_requests()
        self._end("the daemon has gone")

    def daemon_ended(self, now: float) -> None:
        """Note that the last daemon's process has ended, and with it its own services."""
        self._advance_time(now)
        self._proof.daemon_ended(now)

    def begin(
        self, now: float, seq: int, *, term: int, lease_end: float, stop_budget: float
    ) -> None:
        self._advance_time(now)
        self._last_seq = seq
        refusal = self._why_not_begin(term, lease_end)
        if not refusal:
            if term != self.newest_term:
                self._may_not_save.clear()
            self.newest_term, self._has_lapsed = term, False
            self._tenure = _Stage(self._services, term, lease_end, stop_budget)
            if kept := self._kept:
                kept.services.move_to(self._services, kept.services.names)
                self._kept = None
            self._services.extension = extension_of(stop_budget)
            self._prolong(self._tenure, lease_end)
            self._out.log("tenure_begins", term=term)
            self._out.send(Pledged(self._proof.tenure_begins()))
        self._out.answer(seq, refusal)

    def renew(self, now: float, lease_end: float) -> None:
        self._advance_time(now)
        stage = next((each for each in self._stages if not each.has_ended), None)
        if stage is None or lease_end > now + MAX_LEASE_SECONDS:
            return
        if lease_end > stage.services.lease_end:
            self._prolong(stage, lease_end)
        self._out.send(LeaseHeld(stage.services.lease_end))

    def end(
        self, now: float, seq: int, reason: str, *, force: bool = False, is_lapse: bool = False
    ) -> None:
        self._advance_time(now)
        self._last_seq = seq
        self._proof.discard()  # A daemon that can say this can also commit `released`.
        if is_lapse:
            self._lapse(reason)
        else:
            self._end(reason)
        for stage in self._stages:
            if force and not stage.is_fenced:
                self._fence_all(stage)
        if self._is_over:
            self._report_over()

    def start(self, now: float, seq: int, spec: ServiceSpec) -> None:
        self._advance_time(now)
        if spec.name in self._saving.names:
            self._out.answer(seq, f"the last run of {spec.name} is still saving its data")
        else:
            self._services.start(seq, spec)

    def finish(self, now: float, seq: int, name: str) -> None:
        self._advance_time(now)
        self._services.finish(seq, name)

    def stop(self, now: float, seq: int, name: str, reason: str) -> None:
        """Stop one service gracefully."""
        self._advance_time(now)
        self._holder_of(name).stop(seq, name, reason)

    def interrupt(self, now: float, name: str, reason: str) -> None:
        self._advance_time(now)
        self._holder_of(name).interrupt(name, reason)

    def fence(self, now: float, name: str) -> None:
        """A saving service is spared: the daemon may only have seen that it no longer serves."""
        self._advance_time(now)
        if name not in self._saving.names:
            self._holder_of(name).fence(name)

    def forbid_saving(self, now: float, seq: int, names: Collection[str]) -> None:
        self._advance_time(now)
        self._may_not_save.update(names)
        for name in names:
            self._saving.fence(name)
        self._out.answer(seq)

    def sync(self, now: float, seq: int, share: Share, *, is_in_use: bool = False) -> None:
        self._advance_time(now)
        if is_in_use:
            self._syncs.begin([share])
        self._syncs.ask(seq, share)

    def clean(self, now: float, seq: int, plans: Mapping[str, Plan]) -> None:
        """Remove an earlier guard's leftovers of these services.

        The removal waits until no service is left. A later call replaces one that still waits.
        """
        self._advance_time(now)
        self._last_seq = seq
        self._pending_removal = plans
        if self._is_over:
            self._report_over()

    def shut_down(self, now: float, reason: str) -> None:
        """End all services; see `may_exit`."""
        self._advance_time(now)
        self.leaving = True
        self._end(reason)

    # Results of effects.

    def executed(self, now: float, number: int) -> None:
        """Note that the main process with this number has executed its program."""
        self._advance_time(now)
        self._services.executed(number)

    def done(self, now: float, number: int, *, failed: bool, detail: str) -> None:
        """Note that a step or a process has ended. `detail` says how."""
        self._advance_time(now)
        self._out.census_soon()
        for services in self._all_services:
            services.done(number, failed=failed, detail=detail)
        if number in self._syncs.runs:
            self._syncs.done(number, failed=failed, detail=detail)
            self._prove_if_over()

    def measured(self, now: float, run: int, backlog: int) -> None:
        """Take the result of `MeasureSync`."""
        self._advance_time(now)
        self._syncs.measured(run, backlog)

    def reaped(self, now: float) -> None:
        """Note the end of something without a number: an indirect descendant, or a fence's call."""
        self._advance_time(now)
        self._out.census_soon()

    def seen(self, now: float, census: Census) -> None:
        """Take the result of `TakeCensus`."""
        self._advance_time(now)
        was_over = self._is_over
        for services in self._all_services:
            services.seen(census)
        if self._kept and not self._kept.services:
            self._stop(self._kept, "no kept service is left")
        for stage in self._stages:
            self._close(stage, census.without(self._runs_outside(stage)))
        if self._is_over and not was_over:
            self._report_over()

    def tick(self, now: float) -> None:
        """Do whatever is due."""
        self._advance_time(now)
        for services in self._all_services:
            services.tick()
        self._syncs.tick()
        if now >= self._out.census_at:
            self._request_census()
        if now >= self._proof.due:
            self._out.add(*self._proof.tick(now))

    # Every input first lets the passing of time take effect.

    def _advance_time(self, now: float) -> None:
        assert now >= self._out.now, "time never goes back"
        self._out.now = now
        tenure = self._tenure
        if tenure and not tenure.has_ended and now >= tenure.lease_end:
            self._lapse(LEASE_ENDED)
        if self._kept and now >= self._kept.lease_end:
            self._stop(self._kept, LEASE_ENDED)
        for stage in self._stages:
            if not stage.is_fenced and now >= stage.fence_at:
                self._fence_all(stage)

    # The tenure.

    def _why_not_begin(self, term: int, lease_end: float) -> str:
        ahead = lease_end - self._out.now
        if self.leaving:
            return "the guard is ending"
        if not self._out.connected:
            return "there is no daemon"
        if self._tenure is not None:
            return f"term {self._tenure.term} is not over yet"
        if self._kept and (self._kept.has_ended or term != self._kept.term):
            return f"the kept services of term {self._kept.term} are not gone yet"
        if self._services:
            return f"the leftovers of {', '.join(self._services.names)} are being removed"
        if term < self.newest_term or (term == self.newest_term and not self._has_lapsed):
            return f"term {self.newest_term} has begun since"
        if not 0.0 < ahead <= MAX_LEASE_SECONDS:
            return f"its lease ends {ahead:.3f} s from now"
        return ""

    def _prolong(self, stage: _Stage, lease_end: float) -> None:
        extension = stage.services.extension if stage is self._kept else 0.0
        stage.services.lease_end, stage.lease_end = lease_end, lease_end + extension
        self._set_kill_timer()
        stage.services.renew()

    def _set_kill_timer(self) -> None:
        self._saving_due = self._saving.stops_due
        times = [self._saving_due + SAVING_KILL_SECONDS, *(each.kill_at for each in self._stages)]
        self._out.add(SetKillTimer(min(times)))

    def _let_save(self, stage: _Stage, reason: str) -> None:
        """Take the services that may save out of a stage that ends, and tell them to stop."""
        names = [it for it in stage.services.able_to_save() if it not in self._may_not_save]
        stage.services.move_to(self._saving, names)
        for name in names:
            self._out.log("service_saves", service=name)
            self._saving.stop_within(name, SAVING_SECONDS, reason)
        self._follow_saving()

    def _follow_saving(self) -> None:
        """Bring the daemon and the kill timer up to date with the saving services."""
        if self._saving.directories != self._told_saving:
            self._told_saving = self._saving.directories
            self._out.send(Saving(self._told_saving))
        if self._saving.stops_due != self._saving_due:
            self._set_kill_timer()

    def _lapse(self, reason: str) -> None:
        """End the tenure, but keep the services that the kernel silences in time."""
        tenure, extension = self._tenure, self._services.extension
        if tenure is None or tenure.has_ended:
            return
        self._has_lapsed = True
        names = self._services.keepable() if extension else []
        if names:
            kept = Lifecycles(self._out, self._syncs)
            kept.lease_end, kept.extension = tenure.lease_end, extension
            self._services.move_to(kept, names)
            self._kept = _Stage(kept, tenure.term, tenure.lease_end + extension, KEPT_BUDGET)
            self._out.log("services_kept", term=tenure.term, services=names)
        self._stop(tenure, reason, names)

    def _end(self, reason: str) -> None:
        """End the term for good."""
        self._has_lapsed = False
        for stage in self._stages:
            self._stop(stage, reason)

    def _stop(self, stage: _Stage, reason: str, kept: Sequence[str] = ()) -> None:
        """End a stage: stop all its services together, and set the time of the fence."""
        if stage.has_ended:
            return
        ended_at = min(self._out.now, stage.lease_end)
        stage.fence_at = ended_at + FENCE_AT * stage.stop_budget
        self._set_kill_timer()
        stage.services.lease_end = -math.inf
        if stage is self._tenure:
            self._out.log("tenure_ends", term=stage.term, reason=reason)
        else:
            self._out.log("kept_services_end", term=stage.term, reason=reason)
        self._out.send(Ending(reason, self.leaving, tuple(kept)))
        self._let_save(stage, reason)
        stage.services.stop_all(stage.fence_at, reason)
        self._out.census_soon()

    def _runs_outside(self, stage: _Stage) -> frozenset[int]:
        others = (each for each in self._all_services if each is not stage.services)
        return frozenset(run for each in others for run in each.runs) | self._syncs.runs

    def _kill_all(self, stage: _Stage) -> None:
        self._out.add(KillAll(spared=self._runs_outside(stage)))

    def _fence_all(self, stage: _Stage) -> None:
        self._kill_all(stage)
        left = stage.services.fence_all()
        self._note_fenced(stage)
        if left:
            self._out.log("fenced", term=stage.term, services=left)

    def _note_fenced(self, stage: _Stage) -> None:
        stage.is_fenced = True
        self._set_kill_timer()
        if all(each.is_fenced for each in self._stages if each.has_ended):
            self._out.send(Fenced())

    def _close(self, stage: _Stage, census: Census) -> None:
        """Begin the clean-up once all of a stage's services are gone, and close it after that."""
        if not stage.has_ended:
            return
        if not stage.is_cleaning and stage.services.all_fenced and census.is_empty:
            if not stage.is_fenced:
                self._note_fenced(stage)
            stage.services.report_all_gone()
            if self._unmount_must_wait(stage):
                return
            stage.is_cleaning = True
            stage.services.clean_up_all()
            self._out.census_soon()
        elif not stage.services and census.is_empty:
            self._forget(stage)
        elif stage.is_fenced and not (stage.is_cleaning and stage.services):
            self._kill_all(stage)  # A clean-up may have left unattributed processes.

    def _unmount_must_wait(self, stage: _Stage) -> bool:
        may_unmount = any(plan.may_unmount for plan in stage.services.plans)
        is_early = self._out.now < stage.fence_at + UNMOUNT_WAIT_SECONDS
        return may_unmount and is_early and self._syncs.are_under_way

    def _forget(self, stage: _Stage) -> None:
        if stage is self._kept:
            self._kept = None
        else:
            self._tenure = None
        if not self._stages:
            self._out.log("tenure_over", term=stage.term)
        self._prove_if_over()

    def _prove_if_over(self) -> None:
        if not (self._stages or self._syncs.unsynced):
            self._proof.tenure_over(self._out.now)

    def _report_over(self) -> None:
        """Send `Over`, unless a pending removal of leftovers can begin."""
        assert self._is_over
        if self._kept:
            self._out.send(Over(self._last_seq, tuple(self._kept.services.names)))
            return
        pending, self._pending_removal = self._pending_removal or {}, None
        plans = {name: plan for name, plan in pending.items() if name not in self._saving.names}
        if plans:
            self._services.clean(plans, LEFTOVERS_SECONDS)
        else:
            self._out.send(Over(self._last_seq))

    def _request_census(self) -> None:
        """Ask for a census if anything waits for one."""
        waiting = {run: plan for each in self._all_services for run, plan in each.waiting().items()}
        if waiting or any(each.has_ended for each in self._stages):
            self._out.census_later()
            self._out.add(TakeCensus(waiting))
        else:
            self._out.census_at = math.inf

"""The node's interface to the services, which the `services` package implements."""

from collections.abc import AsyncIterator, Collection, Container, Iterable
from contextlib import asynccontextmanager
from functools import cached_property

import trio

from nefia.api.remarks import Cause
from nefia.api.remarks.causes import TransferFailed
from nefia.api.remarks.data import DataUndeclared
from nefia.api.services import ServiceStatus
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError, NoQuorum, NotFound, ServiceFailed
from nefia.node.job_wait import JobWait, Workers
from nefia.node.outages.attendance import Attendance
from nefia.node.replication.replica import Replica
from nefia.state.commands import AdvanceTime


class LeaderServices:
    """The node's interface to the services. This base class is for a node without services."""

    @cached_property
    def job_wait(self) -> JobWait:
        return JobWait(Workers())

    async def lead(self, term: int) -> None:
        """Run the services for as long as this node leads `term`.

        It is cancelled at the end of the lease. It then returns once the services have stopped, and
        at the latest when the stop budget is over. Virtual IPs and tunnels may be kept beyond that,
        and if the node resumes `term`, it is called again.
        """

    def leadership_begins(self) -> None:
        """Note that `lead` is about to be called, before any other task of the leader runs."""

    def renewed(self, lease_end: float) -> None:
        """Note that the lease now ends at `lease_end`, on the node's clock."""

    def superseded(self, node_id: str, term: int) -> None:
        """Fence the services now, because `node_id` is in a later term (`effects.Superseded`)."""

    async def stand_down(self, reason: str) -> bool:
        """Stop the services gracefully and commit that, before leadership is given up.

        It first waits for the workers' jobs. Then no service starts for the rest of the term.
        Returns False at once if there are no services.
        """
        return False

    def resign_when_stopped(self, successor: str | None = None) -> None:
        """Give up the leadership once this term's `stand_down` has finished, if there was one.

        `successor` follows if it still answers, and otherwise the best voter.
        """

    @property
    def is_serving(self) -> bool:
        """True if any service may be running now."""
        return False

    @property
    def are_jobs_finishing(self) -> bool:
        """True if a worker has been told to finish its jobs, and no planned stop has begun."""
        return False

    @property
    def has_tenure(self) -> bool:
        """True while a tenure runs the services, however they fare, or there are no services."""
        return True

    @property
    def has_no_failure(self) -> bool:
        """True if every service runs, except those that an operator stops, restarts or adds."""
        return True

    @property
    def is_held(self) -> bool:
        """True while no service may start, as during the installation of a push."""
        return False

    @property
    def is_cheap_to_move(self) -> bool:
        """True if a switchover would interrupt no work, since only virtual IPs and hooks run."""
        return False

    def pinned_here(self) -> list[str]:
        """Return the services whose `data` this node holds."""
        return []

    async def shares_on_own_disk(self) -> list[str]:
        """Return the accepted `shared_data` that is really on this machine's own disk."""
        return []

    def why_shares_are_blocked(self) -> str:
        """Return why this node's gate to NFS would stay shut even if it led, or ""."""
        return ""

    def saving_obstacle(self, name: str, directories: Iterable[str]) -> str:
        """Return why a service must wait for one that still saves after its tenure, or ""."""
        return ""

    async def end_saving(self, names: Collection[str], *, forbids: bool) -> None:
        """Wait until none of these services saves. `forbids` kills them, also after this tenure."""

    def running_seconds(self, name: str) -> float:
        """Return for how long the service has been running here without a break, or 0."""
        return 0.0

    def has_passed_check(self, name: str, since: float) -> bool:
        """Return False while a running service has yet to pass a check that began `since` then."""
        return True

    async def attendance(self, since: float, deadline: float) -> list[Attendance]:
        """Return the count of each tunnel that has called devices `since` then, by `deadline`."""
        return []

    def has_undeclared_data(self) -> bool:
        """Return whether a running service has the fault `data_undeclared`, by the last look."""
        return False

    async def undeclared_data(self) -> DataUndeclared | None:
        """Look whether a service writes outside its declared directories now."""
        return None

    async def try_stops(self, names: Container[str] | None = None) -> bool:
        """Restart those of these services, or of all, that only a stop would show to have
        undeclared data. Return whether there were any."""
        return False

    def status(self) -> list[ServiceStatus]:
        """Return the status of each service, in the configured order."""
        return []

    def unfenced(self, seconds: float = 0.0) -> list[str]:
        """Return the services that may still run, `seconds` after the end of their stop budget."""
        return []

    def view(self, name: str) -> ServiceStatus:
        """Return the status of one service. Raises NotFound."""
        raise _none_configured()

    async def settle(self, name: str) -> None:
        """Wait until the service is started or stopped as requested, or a timeout has passed."""

    def job_timeouts(self, name: str) -> int:
        """Return how often a worker's jobs have outlasted its `stop_timeout` on this node."""
        return 0

    def restart(self, name: str) -> None:
        """Request a restart of the service. Raises NotFound and ServiceFailed."""
        raise _none_configured()

    async def reload(self, name: str) -> str | None:
        """Make the service reload its files. Raises NotFound and ServiceFailed."""
        raise _none_configured()


def _none_configured() -> NotFound:
    return NotFound("this node has no services", hint="list them under services: in nefia.yaml")


async def require_commit(replica: Replica, clock: NodeClock) -> None:
    """Commit an entry, to check that a planned stop could be completed before it begins.

    Raises NoQuorum, and like `Replica.change`.
    """
    with clock.deadline_scope(clock.now() + replica.raft.options.heartbeat_timeout):
        await replica.change(AdvanceTime())
        return
    cause = replica.why_stuck() or "no majority stores new entries"
    raise NoQuorum(f"{cause}, so the services keep running", hint="see nefia cluster status")


async def await_jobs(replica: Replica, services: LeaderServices) -> None:
    """Wait until the `job_wait` that the caller has begun is over. Raises like `require_leader`."""
    await services.job_wait.until_over()
    try:
        replica.require_leader()
    except NefiaError as error:
        error.changed = True  # A client must not repeat its request to the next leader.
        raise


async def stand_down_without_jobs(services: LeaderServices, cause: Cause) -> bool:
    """Like `LeaderServices.stand_down`, but interrupt the workers' jobs."""
    with services.job_wait.begun(str(cause)):
        services.job_wait.cut_short(cause)
        return await services.stand_down(str(cause))


@asynccontextmanager
async def services_stopped(
    replica: Replica, services: LeaderServices, reason: str, successor: str | None = None
) -> AsyncIterator[None]:
    """Stop the services gracefully for the block, and resign if it fails or is cancelled.

    After `released` a successor does not wait, so the services need an election to start again.
    A cancelled call resigns in favour of `successor`. After the block, it raises like
    `require_fenced`.
    """
    were_stopped = False
    raft = replica.raft

    def has_successor() -> bool:
        """A resignation would tell a second node to campaign, which might beat the chosen one."""
        return raft.leader is not None and raft.leader.transfer_sent

    try:
        were_stopped = await services.stand_down(reason)
        yield
    except trio.Cancelled:  # For example, the client has gone.
        if not has_successor():
            services.resign_when_stopped(successor)
        raise
    except NefiaError as error:
        if were_stopped:
            if not has_successor():
                replica.resign(TransferFailed())
            error.changed = error.changed or True
            outcome = "the services have stopped, and start after an election"
            outcome = _fencing_failure(replica, services) or outcome
            error.hint = "; ".join(filter(None, (outcome, error.hint)))
        raise
    require_fenced(replica, services)


def require_fenced(replica: Replica, services: LeaderServices) -> None:
    """Raise ServiceFailed if a switchover has left services behind on this node."""
    if failure := _fencing_failure(replica, services):
        raise ServiceFailed(
            f"the switchover was made, but {failure}",
            changed=True,
            hint=f"see nefia cluster status on {replica.raft.node_id}, and reboot that node if the "
            "warning stays",
        )


def _fencing_failure(replica: Replica, services: LeaderServices) -> str:
    raft = replica.raft
    # `stand_down` has already waited for the stop budget, so no more grace is due.
    names = ", ".join(services.unfenced(-raft.options.stop_budget))
    return names and f"fencing has failed on {raft.node_id}, and {names} may still run there"

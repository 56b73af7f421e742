"""Connects the supervisor's workers to `node.job_wait`.

Before a planned stop, the workers may finish their jobs. That can take minutes, so the wait ends
early if this node stops serving its clients meanwhile. This module detects such an *outage*.
"""

from nefia.config.schema.service_base import ServiceBase
from nefia.node.job_wait import Workers
from nefia.node.node import Node
from nefia.services.supervised import Supervised
from nefia.services.supervisor import Supervisor


class SupervisedWorkers(Workers):
    """Call `notify` whenever a service changes its phase during the wait."""

    def __init__(self, supervisor: Supervisor, node: Node) -> None:
        self._supervisor = supervisor
        self._node = node
        self._members = node.member_health

    def pause(self, reason: str) -> None:
        self._supervisor.pause_workers(reason)

    def resume(self) -> None:
        self._supervisor.resume_workers()

    @property
    def may_have_jobs(self) -> bool:
        return self._supervisor.may_have_jobs

    def outage(self) -> str:
        """Return why the clients of this node are not served, or "".

        Nobody is served while a virtual IP or a tunnel is down, whatever its `on_failure` says.
        The leader's placement judges the failures of the other services, as it does without a job.
        """
        own = self._members.own
        # Weighted checks and the clock are not among the `failing` checks.
        with_failed_check = {check.service for check in own.failing}
        for each in self._supervisor.all:
            if self._cannot_start_again(each):
                return f"{each.name} does not run"
            if not (each.carries_clients and each.is_wanted):
                continue
            if each.name in with_failed_check:
                return own.reason
            if each.has_failed or self._supervisor.why_not_launched(each):
                return f"{each.name} does not run"
        return ""

    def _cannot_start_again(self, each: Supervised) -> bool:
        """Return whether a service with systemd units is down while the daemon shuts down.

        The guard gates these units. systemd does not start them while it waits to stop the
        guard, as before a reboot.
        """
        config = each.service.config
        has_units = isinstance(config, ServiceBase) and bool(config.fenced_units)
        return has_units and not each.serves and self._node.duplicates.leaving

    async def await_change(self) -> None:
        await self._members.changed.wait()

    def notify(self) -> None:
        self._members.notify()

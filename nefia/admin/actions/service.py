"""The actions on the leader's services."""

from msgspec.structs import replace

from nefia.admin.actions.action import Action, performs
from nefia.admin.actions.context import Context, log_request
from nefia.admin.protocol import AdminRequest
from nefia.api import cluster as api
from nefia.api.action import Done
from nefia.api.history import ServiceRefreshed
from nefia.api.service_logs import ServiceLog, ServiceLogs
from nefia.base.caller import caller_key
from nefia.base.errors import NoLeader, NotInitialized, NotLeader
from nefia.services.logs import LogCollector


class ServiceActions:
    """The handlers."""

    def __init__(self, context: Context) -> None:
        self._node = context.node

    async def _list(self, request: AdminRequest) -> api.Services:
        is_local = request.consistency == "local"
        if not is_local:
            try:
                self._node.replica.require_leader()
            except NotLeader, NoLeader, NotInitialized:
                if _asks_for_the_leader(request):
                    raise
                is_local = True
        scheduler = self._node.scheduler
        services = [
            replace(each, schedule=scheduler.status(each.name))
            for each in self._node.services.status()
        ]
        listed = api.Services(self._node.node_id, services)
        return replace(listed, consistency="local") if is_local else listed

    service_list = Action(api.ServiceList, _list)

    @performs(api.ServiceStop)
    async def stop(self, request: api.ServiceStop) -> api.ServiceChanged:
        log_request(request)
        placement = self._node.placement_requests
        return await placement.set_service_running(request.name, runs=False, reason=request.reason)

    @performs(api.ServiceStart)
    async def start(self, request: api.ServiceStart) -> api.ServiceChanged:
        log_request(request)
        placement = self._node.placement_requests
        done = await placement.set_service_running(request.name, runs=True, reason=request.reason)
        if done.changed:
            self._node.drift_monitor.apply_files(request.name)
        return done

    @performs(api.ServiceRestart)
    async def restart(self, request: api.ServiceRestart) -> Done:
        log_request(request)
        self._node.replica.require_leader()
        self._node.services.restart(request.name)
        self._node.drift_monitor.apply_files(request.name)
        await self._node.history.record(ServiceRefreshed(request.name, "restarted"))
        return Done()

    @performs(api.ServiceReload)
    async def reload(self, request: api.ServiceReload) -> api.Reloaded:
        self._node.replica.require_leader()
        log_request(request)
        if reason := await self._node.services.reload(request.name):
            return api.Reloaded(not_reloaded=reason)
        self._node.drift_monitor.apply_files(request.name)
        await self._node.history.record(ServiceRefreshed(request.name, "reloaded"))
        return api.Reloaded()


def _asks_for_the_leader(request: AdminRequest) -> bool:
    """Return whether the client explicitly wants the leader's answer rather than this node's."""
    was_forwarded = isinstance(caller_key(), str)
    return request.forward or was_forwarded or "consistency" in request.raw


class LogActions:
    """The handler of `service_logs`, whose lines come from the members' guards and journals."""

    def __init__(self, collector: LogCollector) -> None:
        self._collector = collector

    @performs(ServiceLogs)
    async def logs(self, request: ServiceLogs) -> ServiceLog:
        return await self._collector.collect(request)

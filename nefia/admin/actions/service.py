"""The actions on the leader's services."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from nefia.admin.actions.action import REASON, Access, action, actions_of
from nefia.admin.actions.context import Context, log_request, read_result
from nefia.admin.parameters import NAME, Parameter
from nefia.admin.protocol import AdminRequest
from nefia.base.caller import caller_key
from nefia.base.errors import NoLeader, NotInitialized, NotLeader

_NAME = Parameter("name", NAME, "The name of the service.")


class ServiceActions:
    """The handlers."""

    def __init__(self, context: Context) -> None:
        self._node = context.node

    @action(
        Access.READ,
        result='`{"node_id", "services": [{"name", "kind", "state", "since_ms", "term", "error", '
        '"failures"}]}`, with the states on the node `node_id`',
    )
    async def service_list(self, request: AdminRequest) -> dict[str, Any]:
        """List the leader's services. A follower lists its own instead if `consistency` is `local`,
        or if the request has neither `forward` nor `consistency`."""
        if request.consistency == "linearizable":
            try:
                self._node.replica.require_leader()
            except (NotLeader, NoLeader, NotInitialized):
                if _asks_for_the_leader(request):
                    raise
                request = replace(request, consistency="local")
        node_id = self._node.replica.raft.node_id
        return read_result(request, {"node_id": node_id, "services": self._node.services.status()})

    @action(Access.CHANGE, _NAME, REASON, result='`{"changed": bool, "service": {...}}`')
    async def service_stop(self, request: AdminRequest) -> dict[str, Any]:
        """Stop a service. It stays stopped, also after a failover, until `service_start`."""
        log_request(request)
        params = request.params
        return await self._node.placement.set_service_running(
            params.name, runs=False, reason=params.reason
        )

    @action(Access.CHANGE, _NAME, REASON, result='`{"changed": bool, "service": {...}}`')
    async def service_start(self, request: AdminRequest) -> dict[str, Any]:
        """Start a service that `service_stop` has stopped."""
        log_request(request)
        params = request.params
        return await self._node.placement.set_service_running(
            params.name, runs=True, reason=params.reason
        )

    @action(Access.CHANGE, _NAME, result="`{}`, without waiting for the restart")
    async def service_restart(self, request: AdminRequest) -> dict[str, Any]:
        """Restart a service on the leader."""
        log_request(request)
        self._node.replica.require_leader()
        self._node.services.restart(request.params.name)
        await self._node.history.record_service_action(request.params.name, "restarted")
        return {}

    @action(
        Access.CHANGE,
        _NAME,
        result="`{}`, or the reason in `not_reloaded` if the service has nothing to reload",
    )
    async def service_reload(self, request: AdminRequest) -> dict[str, Any]:
        """Make a service on the leader reload its files without stopping."""
        self._node.replica.require_leader()
        log_request(request)
        if reason := await self._node.services.reload(request.params.name):
            return {"not_reloaded": reason}
        await self._node.history.record_service_action(request.params.name, "reloaded")
        return {}


ACTIONS = actions_of(ServiceActions)


def _asks_for_the_leader(request: AdminRequest) -> bool:
    """Return whether the client explicitly wants the leader's answer rather than this node's."""
    was_forwarded = isinstance(caller_key(), str)
    return request.forward or was_forwarded or "consistency" in request.raw
